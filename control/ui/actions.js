// Buttons that change something. They appear only if the session's scope allows it, and ask first.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { asApiError, may } from "./api.js";
import { sentence } from "./format.js";
import { html } from "./html.js";
import { refresh, useEvent } from "./live.js";
import { prose, submitted } from "./parts.js";

/** @import { Content } from "./html.js" */
/**
 * @typedef {object} Question
 * @property {string} label The verb on the buttons.
 * @property {string} [confirm] Another verb for the button that confirms.
 * @property {string} title
 * @property {Content} children The consequences, and any fields.
 * @property {(fields: Record<string, string>) => Promise<string>} run Returns what to tell the operator.
 * @property {boolean} [harmful]
 */

/** @param {Question} question It stays as it was asked, while the data behind it changes. */
export const ask = (question) => dispatchEvent(new CustomEvent("ask", { detail: question }));

/** @param {Question & {scope?: "operate" | "admin"}} props */
export const Action = ({ scope = "operate", ...question }) =>
  may(scope) && html`<button type="button" class="action" onClick=${() => ask(question)}>${question.label}</button>`;

/** @param {unknown} thrown */
export function failure(thrown) {
  const { message, outcome } = asApiError(thrown);
  const verdict = { not_done: "Not done.", done: "Done, with a problem." }[outcome];
  return `${verdict ?? "The outcome is unknown; check before you retry."} ${sentence(message)}`;
}

/** The open question, and the result of the last one. */
export function Questions() {
  const [question, setQuestion] = useState(/** @type {Question | null} */ (null));
  const [result, setResult] = useState("");
  const timer = useRef(0);
  useEvent("ask", (event) => setQuestion(/** @type {CustomEvent} */ (event).detail));
  const tell = (/** @type {string} */ text) => {
    setResult(text);
    clearTimeout(timer.current);
    // Time to read it.
    timer.current = setTimeout(() => setResult(""), 4000 + text.length * 60);
  };
  return html`
    ${question && html`<${Dialog} question=${question} tell=${tell} onClose=${() => setQuestion(null)} />`}
    <div class="toast" role="status">${result && prose(result)}</div>`;
}

/** @param {{question: Question, tell: (text: string) => void, onClose: () => void}} props */
function Dialog({ question, tell, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [{ busy, error }, setProgress] = useState({ busy: false, error: "" });
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const run = submitted(async (fields) => {
    setProgress({ busy: true, error: "" });
    try {
      tell(await question.run(fields));
      dialog.current?.close();
    } catch (thrown) {
      setProgress({ busy: false, error: failure(thrown) });
      if (!dialog.current?.open) tell(failure(thrown));
    }
    refresh();
  });
  const closed = () => {
    // After a click in the dialog, Chromium gives a field its focus back but not its caret, and ignores typing.
    const field = document.activeElement;
    if (field instanceof HTMLInputElement) {
      field.blur();
      field.focus();
    }
    onClose();
  };
  return html`
    <dialog ref=${dialog} aria-labelledby="question" onClose=${closed}>
      <form onSubmit=${run}>
        <h2 id="question">${question.title}</h2>
        ${question.children}
        ${error && html`<p class="error" role="alert">${prose(error)}</p>`}
        <div class="tools">
          <button type="button" autofocus=${question.harmful} disabled=${busy} onClick=${() => dialog.current?.close()}>Cancel</button>
          <button class=${question.harmful ? "harmful" : "primary"} disabled=${busy}>${question.confirm ?? question.label}</button>
        </div>
      </form>
    </dialog>`;
}
