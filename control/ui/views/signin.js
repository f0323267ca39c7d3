// The sign-in page: a button for each identity provider, and a form. A pasted token is exchanged for a session, and is never stored.

import { useEffect, useRef, useState } from "preact/hooks";
import { asApiError, get, signInWithToken } from "../api.js";
import { toSentence } from "../format.js";
import { html } from "../html.js";
import { startLogin } from "../login.js";
import { Heading, renderMessage, submitHandler } from "../parts.js";

/** @import { LoginProvider } from "api" */

const TOKEN_PREFIX = "lst_";
const TOKEN_LENGTH = 47;
const JOIN_TOKEN_PREFIX = "lsj_";

/** @param {string} text Mail and chat programs add quotes, line breaks and invisible characters. */
const cleanToken = (text) => text.replace(/[\s`\p{Quotation_Mark}\p{Format}]/gu, "");

/**
 * Explains why the text cannot be an API token, or returns "". Such text is not sent: it may be another secret.
 * @param {string} token
 */
function checkFormat(token) {
  if (!token) return "Paste your token first.";
  if (token.includes(JOIN_TOKEN_PREFIX) && !token.startsWith(TOKEN_PREFIX)) {
    return "This is a join token, which only adds machines. Ask your administrator for a token that starts with `lst_`.";
  }
  if (!token.startsWith(TOKEN_PREFIX)) return "This is not a token. A token starts with `lst_`.";
  const isIntact = token.length === TOKEN_LENGTH && /^[\w-]+$/.test(token);
  return isIntact ? "" : `This token is incomplete or has extra characters. Copy all ${TOKEN_LENGTH} characters, and nothing else.`;
}

/** @param {{reason: string, onSignIn: () => void}} props `reason` says why the last session ended, or a link failed. */
export function SignIn({ reason, onSignIn }) {
  const [{ busy, error }, setProgress] = useState({ busy: false, error: reason });
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  const [providers, setProviders] = useState(/** @type {LoginProvider[]} */ ([]));
  // Without the list, the form still works, and reports why the control node does not respond.
  useEffect(() => void get("login/providers").then(setProviders, () => {}), []);
  const buttons = providers.filter(({ interactive }) => interactive);
  /** @param {unknown} caught */
  const showError = (caught) => setProgress({ busy: false, error: asApiError(caught).message });
  const handleSubmit = submitHandler(async (fields) => {
    // The next paste then replaces a rejected token.
    input.current?.select();
    const token = cleanToken(fields.token);
    const formatError = checkFormat(token);
    setProgress({ busy: !formatError, error: formatError });
    if (formatError) return;
    await signInWithToken(token).then(onSignIn, showError);
  });
  return html`
    <main class="signed-out">
      <img src="icon.svg" alt="" />
      <${Heading} title="Sign in" />
      ${buttons.map(({ name }) => html`<button class="primary" onClick=${() => startLogin(name).catch(showError)}>Sign in with ${name}</button>`)}
      <form onSubmit=${handleSubmit}>
        <label for="token">${buttons.length ? "Or paste" : "Paste"} the token that your administrator gave you.</label>
        <input id="token" name="token" type="password" placeholder="lst_…" autocomplete="current-password" autofocus ref=${input} />
        ${error && html`<p class="error" role="alert">${renderMessage(toSentence(error))}</p>`}
        <button class=${buttons.length ? "" : "primary"} disabled=${busy}>Sign in</button>
      </form>
      ${!isSecureContext && html`<p class="banner warn">This connection is not encrypted. Sign in only on a network that you trust.</p>`}
      <p class="muted">Or run this in a terminal, and open the link that it prints.</p>
      <pre>longshore dashboard</pre>
    </main>`;
}
