// Calls the coordinator's JSON API.

/** @import {Step} from "./types.js" */

const TOKEN_KEY = "heddle-token";
/** How often a read is repeated while no coordinator answers, as during a failover. */
const RETRIES = 4;
const RETRY_DELAY_MS = 500;

/** A refusal or failure, with the server's explanation. The status is 0 if no server answered. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY) ?? localStorage.getItem(TOKEN_KEY),
  /** @type {(value: string, outlivesTab: boolean) => void} */
  set: (value, outlivesTab) => (outlivesTab ? localStorage : sessionStorage).setItem(TOKEN_KEY, value),
  clear() {
    sessionStorage.removeItem(TOKEN_KEY);
    localStorage.removeItem(TOKEN_KEY);
  },
};

/**
 * Joins the parts of an address, and appends the parameters that have a value.
 * @param {string[]} parts
 * @param {Record<string, string | number | boolean | null | undefined>} [parameters]
 */
export function address(parts, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "");
  const query = new URLSearchParams(given.map(([key, value]) => [key, String(value)])).toString();
  return parts.map(encodeURIComponent).join("/") + (query ? `?${query}` : "");
}

/**
 * Resolves after a delay, or rejects when `signal` aborts.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
export async function sleep(ms, signal) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  signal?.throwIfAborted();
}

/**
 * @param {"GET" | "POST"} method
 * @param {string} path
 * @param {AbortSignal} [signal]
 */
async function send(method, path, signal) {
  for (let attempt = 0; ; attempt++) {
    const bearer = token.get();
    const headers = new Headers(bearer ? { authorization: `Bearer ${bearer}` } : {});
    const response = await fetch(path, { method, headers, signal }).catch(() => {
      signal?.throwIfAborted();
      throw new ApiError(0, "the server does not answer");
    });
    if (response.ok) return response;
    const message = (await response.text()).trim() || `the server answered with status ${response.status}`;
    if (response.status === 401) dispatchEvent(new CustomEvent("unauthenticated", { detail: message }));
    if (response.status !== 503 || method !== "GET" || attempt === RETRIES)
      throw new ApiError(response.status, message);
    await sleep(RETRY_DELAY_MS, signal);
  }
}

/**
 * @param {string} path
 * @param {AbortSignal} [signal]
 */
export async function get(path, signal) {
  return (await send("GET", `api/${path}`, signal)).json();
}

/** @param {"proxy" | "session"} name */
export async function settings(name) {
  return (await send("GET", `ui/${name}.json`)).json();
}

/** @param {string} path */
export async function post(path) {
  return (await send("POST", `api/${path}`)).json();
}

/**
 * Passes each step of a search to `onStep`. Fails if the search fails or its reply is cut off.
 * @template T
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(step: Step<T>) => void} onStep
 */
export async function search(path, signal, onStep) {
  const reader = (await send("GET", `api/${path}`, signal)).body?.pipeThrough(new TextDecoderStream()).getReader();
  let [partial, hasEnded] = ["", false];
  for (let piece = await reader?.read(); piece && !piece.done; piece = await reader?.read()) {
    const lines = (partial + piece.value).split("\n");
    partial = lines.pop() ?? "";
    for (const line of lines) {
      /** @type {Step<T>} */
      const step = JSON.parse(line);
      if (step.error) throw new ApiError(500, step.error);
      hasEnded ||= step.end === true;
      onStep(step);
    }
  }
  if (!hasEnded) throw new ApiError(0, "the connection was lost before the search ended");
}

/**
 * Returns the only result of a search, or null if it has none. Passes the other steps to `onStep`.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(step: Step<unknown>) => void} [onStep]
 * @returns {Promise<any>}
 */
export async function answer(path, signal, onStep) {
  /** @type {unknown} */
  let item = null;
  await search(path, signal, (step) => {
    item = step.item ?? item;
    onStep?.(step);
  });
  signal.throwIfAborted();
  return item;
}
