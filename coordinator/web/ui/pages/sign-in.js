// The form for signing in with a token. A browser that has a certificate never sees it.

import { token } from "../api.js";
import { fill, h } from "../dom.js";
import { card, copyable, failure, heading } from "../widgets.js";

/**
 * @param {string | null} refusal The reason why the last token was refused.
 * @param {() => unknown} onSignIn
 */
export function signIn(refusal, onSignIn) {
  const attributes = { type: "password", name: "token", required: true, autocomplete: "current-password" };
  const input = /** @type {HTMLInputElement} */ (h("input", attributes));
  const stays = /** @type {HTMLInputElement} */ (h("input", { type: "checkbox" }));
  const problem = h("div", null, refusal && failure(refusal));
  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    const typed = input.value.trim().replace(/^Bearer\s+/i, "");
    if (!/^[!-~]+$/.test(typed)) return fill(problem, failure("a token is one word of ASCII characters"));
    token.set(typed, stays.checked);
    onSignIn();
  }
  const form = h(
    "form.body.stack",
    { submit },
    // Password managers store a password only under a user name.
    h("input", { hidden: true, autocomplete: "username", value: "token" }),
    h("label.field", null, "Token", input),
    h("label", null, stays, " Stay signed in on this browser"),
    h("button.primary", null, "Sign in"),
  );
  const withCertificate = h(
    "div.body.stack",
    null,
    h("p", null, "Import the certificate into this browser and restart the browser, or run:"),
    copyable(`heddle --cluster ${location.origin} --tls DIR ui`),
  );
  requestAnimationFrame(() => input.focus());
  const cards = [card("With a token", null, problem, form), card("With a certificate", null, withCertificate)];
  return h("div.stack.narrow", null, heading("Sign in"), cards);
}
