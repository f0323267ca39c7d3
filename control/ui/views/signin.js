// The sign-in form. A pasted token is exchanged for a session, and is never stored.

import { useRef, useState } from "preact/hooks";
import { asApiError, signInWithToken } from "../api.js";
import { toSentence } from "../format.js";
import { html } from "../html.js";
import { Heading, renderMessage, submitHandler } from "../parts.js";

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
  const handleSubmit = submitHandler(async (fields) => {
    // The next paste then replaces a rejected token.
    input.current?.select();
    const token = cleanToken(fields.token);
    const formatError = checkFormat(token);
    setProgress({ busy: !formatError, error: formatError });
    if (formatError) return;
    await signInWithToken(token).then(onSignIn, (caught) => setProgress({ busy: false, error: asApiError(caught).message }));
  });
  return html`
    <main class="signed-out">
      <img src="icon.svg" alt="" />
      <${Heading} title="Sign in" />
      <form onSubmit=${handleSubmit}>
        <label for="token">Paste the token that your administrator gave you.</label>
        <input id="token" name="token" type="password" placeholder="lst_…" autocomplete="current-password" autofocus ref=${input} />
        ${error && html`<p class="error" role="alert">${renderMessage(toSentence(error))}</p>`}
        <button class="primary" disabled=${busy}>Sign in</button>
      </form>
      ${!isSecureContext && html`<p class="banner warn">This connection is not encrypted. Sign in only on a network that you trust.</p>`}
      <p class="muted">Or run this in a terminal, and open the link that it prints.</p>
      <pre>longshore dashboard</pre>
    </main>`;
}
