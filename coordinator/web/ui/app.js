// Signs the user in, and shows the page that the address names.

/** @import {Child} from "./dom.js" */
/** @import {Context, Session} from "./types.js" */

import { ApiError, settings, token } from "./api.js";
import { fill, h, icon } from "./dom.js";
import { age } from "./format.js";
import { batch } from "./pages/batch.js";
import { batches } from "./pages/batches.js";
import { finding } from "./pages/finding.js";
import { overview } from "./pages/overview.js";
import { recording } from "./pages/recording.js";
import { recordings } from "./pages/recordings.js";
import { signIn } from "./pages/sign-in.js";
import { tests } from "./pages/tests.js";
import { empty, failure, heading, loading } from "./widgets.js";

/**
 * The pages by their first word. A slash after it stands for a name.
 * @type {Map<string, (context: Context) => Child>}
 */
const PAGES = new Map(
  Object.entries({
    "": overview,
    batches,
    "batches/": batch,
    "findings/": finding,
    recordings,
    "recordings/": recording,
    tests,
  }),
);
const THEME_KEY = "heddle-theme";

const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const account = /** @type {HTMLElement} */ (document.querySelector("#account"));
let leaving = new AbortController();
/** @type {Session | null} */
let session = null;
/**
 * The settings of `heddle ui`, or null if a coordinator serves this page itself.
 * @type {{cluster_option: string} | null}
 */
let proxy = null;

/** @param {string} words */
const command = (words) =>
  ["heddle", proxy ? proxy.cluster_option : `--cluster ${location.origin}`, words].filter(Boolean).join(" ");

/** @param {string} part */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** @param {(signal: AbortSignal) => Child} render */
function show(render) {
  leaving.abort();
  leaving = new AbortController();
  fill(main, render(leaving.signal));
}

function showPage() {
  const user = session;
  if (!user) return;
  const [where = "", ...query] = location.hash.replace(/^#\/?/, "").split("?");
  const [name = "", ...path] = where.split("/").filter(Boolean).map(decoded);
  const render = PAGES.get(name + "/".repeat(path.length));
  const unknown = () => [heading("No such page"), empty("The address may be incomplete.", "Choose a page above.")];
  const context = { path, query: new URLSearchParams(query.join("?")), session: user, command };
  show((signal) => (render ? render({ ...context, signal }) : unknown()));
  for (const link of document.querySelectorAll(".bar nav a")) {
    link.ariaCurrent = link.getAttribute("href") === `#/${name === "findings" ? "batches" : name}` ? "page" : null;
  }
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const isSystemDark = matchMedia("(prefers-color-scheme: dark)").matches;
  const isDark = dataset.theme ? dataset.theme === "dark" : isSystemDark;
  dataset.theme = isDark ? "light" : "dark";
  // Switching back to the system's theme follows the system again.
  if (isDark === isSystemDark) localStorage.setItem(THEME_KEY, dataset.theme);
  else localStorage.removeItem(THEME_KEY);
}

function showAccount() {
  const scope = Object.entries(session?.scope ?? {}).map(([key, value]) => `${key}=${value}`);
  const signOut = () => {
    token.clear();
    start();
  };
  const label = "Switch between the light and the dark theme";
  const moon = icon("M13.5 9.5A6 6 0 1 1 6.5 2.5a5 5 0 0 0 7 7z");
  fill(
    account,
    session?.name && h("span", null, session.name),
    scope.length > 0 && h("span.label", { title: "You see only recordings with these labels" }, scope.join(", ")),
    session && token.get() !== null && h("button", { click: signOut }, "Sign out"),
    h("button.quiet", { click: switchTheme, "aria-label": label, title: label }, moon),
  );
}

async function start() {
  session = null;
  show(() => loading());
  try {
    proxy = await settings("proxy");
    session = await settings("session");
    if (session) showPage();
    else askForToken("the request has no certificate or token");
  } catch (error) {
    if (error instanceof ApiError && error.status === 403 && token.get() !== null) askForToken(error.message);
    else show(() => [heading("Cannot open the cluster"), failure(error, start)]);
  }
  showAccount();
}

/** @param {string} refusal */
function askForToken(refusal) {
  const hadToken = token.get() !== null;
  token.clear();
  session = null;
  showAccount();
  // `heddle ui` sends its own credentials, so a token that is typed here would not be used.
  if (proxy) show(() => [heading("The cluster refuses your credentials"), failure(refusal, start)]);
  else show(() => signIn(hadToken ? refusal : null, start));
}

addEventListener("unauthenticated", (event) => session && askForToken(/** @type {CustomEvent} */ (event).detail));

addEventListener("hashchange", (event) => {
  const isSamePage = event.oldURL.split("?")[0] === event.newURL.split("?")[0];
  showPage();
  // The focus returns to the top, from where a screen reader announces the new page.
  if (!main.contains(document.activeElement)) main.focus({ preventScroll: true });
  if (!isSamePage) scrollTo(0, 0);
});

addEventListener("keydown", (event) => {
  const input = main.querySelector("input");
  if (event.key === "/" && input && !(event.target instanceof HTMLInputElement)) {
    event.preventDefault();
    input.focus();
  }
});

setInterval(() => {
  for (const time of document.querySelectorAll("time")) time.textContent = age(Number(time.dataset.unixMs));
}, 20_000);

const theme = localStorage.getItem(THEME_KEY);
if (theme) document.documentElement.dataset.theme = theme;
start();
