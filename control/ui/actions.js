// Buttons that change the cluster. They appear only if the session's scope allows the action, and need confirmation.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, accepting, asApiError, get, hasScope } from "./api.js";
import { toSentence } from "./format.js";
import { html } from "./html.js";
import { refresh, useEvent } from "./live.js";
import { renderMessage, submitHandler } from "./parts.js";

/** @import { Danger } from "api" */
/** @import { Content } from "./html.js" */
/**
 * @typedef {object} Preview What an action would change, according to the server.
 * @property {Content} content
 * @property {() => Promise<boolean>} isCurrent Checks that the action would still do what `content` says.
 */
/**
 * @typedef {object} Confirmation
 * @property {string} label The text of the action button, and by default of the confirm button.
 * @property {string} [confirm] A different text for the confirm button.
 * @property {string} title
 * @property {Content} [children] A description of the consequences, and any form fields.
 * @property {() => Promise<Preview>} [preview] If set, the action cannot be confirmed until its preview is shown.
 * @property {(fields: Record<string, string>) => Promise<string>} run Performs the action, and returns the message to show.
 * @property {boolean} [destructive]
 */

const PREVIEW_RETRY_DELAY_MS = 2000;

/**
 * Opens the confirmation dialog. Its content stays fixed, even if the underlying data changes while it is open.
 * @param {Confirmation} confirmation
 */
export const requestConfirmation = (confirmation) => dispatchEvent(new CustomEvent("confirmaction", { detail: confirmation }));

/** @param {Confirmation & {scope?: "operate" | "admin"}} props */
export const Action = ({ scope = "operate", ...confirmation }) =>
  hasScope(scope) && html`<button type="button" class="action" onClick=${() => requestConfirmation(confirmation)}>${confirmation.label}</button>`;

/** @param {string[]} warnings */
export const warningList = (warnings = []) => warnings.map((text) => html`<p class="error">${renderMessage(toSentence(text))}</p>`);

/**
 * Previews what stopping a node's tasks, or one task, interrupts.
 * @param {string} path The node or the task.
 * @returns {Promise<Preview>}
 */
export const previewInterruptions = async (path) => ({ content: warningList((await get(path)).interruptions), isCurrent: async () => true });

/** @param {unknown} caught */
export function describeFailure(caught) {
  const { message, outcome } = asApiError(caught);
  const prefix = { not_done: "Not done.", done: "Done, but with an error." }[outcome];
  return `${prefix ?? "The outcome is unknown; check before you retry."} ${toSentence(message)}`;
}

/** Renders the open confirmation dialog, and a toast with the result of the last action. */
export function ConfirmationHost() {
  const [confirmation, setConfirmation] = useState(/** @type {Confirmation | null} */ (null));
  const [result, setResult] = useState("");
  const timer = useRef(0);
  useEvent("confirmaction", (event) => setConfirmation(/** @type {CustomEvent} */ (event).detail));
  const showResult = (/** @type {string} */ text) => {
    setResult(text);
    clearTimeout(timer.current);
    // A longer message stays visible for longer.
    timer.current = setTimeout(() => setResult(""), 4000 + text.length * 60);
  };
  return html`
    ${confirmation && html`<${Dialog} confirmation=${confirmation} onResult=${showResult} onClose=${() => setConfirmation(null)} />`}
    <div class="toast" role="status">${result && renderMessage(result)}</div>`;
}

/**
 * Loads an action's preview when its dialog opens, and again on `reload`. It keeps trying during an outage.
 * @param {Confirmation["preview"]} load
 */
function usePreview(load) {
  const [state, setState] = useState(/** @type {{preview?: Preview, failure?: ApiError}} */ ({}));
  const reload = async () => {
    if (load) setState(await load().then((preview) => ({ preview }), (caught) => ({ failure: asApiError(caught) })));
  };
  useLayoutEffect(() => void reload(), []);
  useLayoutEffect(() => {
    if (!state.failure?.isOutage) return;
    const timer = setTimeout(reload, PREVIEW_RETRY_DELAY_MS);
    return () => clearTimeout(timer);
  }, [state]);
  return { ...state, isMissing: Boolean(load && !state.preview), reload };
}

/** @param {{confirmation: Confirmation, onResult: (text: string) => void, onClose: () => void}} props */
function Dialog({ confirmation, onResult, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const cancel = useRef(/** @type {HTMLButtonElement | null} */ (null));
  const [{ busy, error }, setProgress] = useState({ busy: false, error: "" });
  // The dangers for which the server has refused the action. Confirming again accepts them.
  const [dangers, setDangers] = useState(/** @type {Danger[]} */ ([]));
  const { preview, failure, isMissing, reload } = usePreview(confirmation.preview);
  useLayoutEffect(() => dialog.current?.showModal(), []);
  // A dialog belongs to its view, which the browser's Back button leaves.
  useEvent("hashchange", () => dialog.current?.close());
  const handleSubmit = submitHandler(async (fields) => {
    setProgress({ busy: true, error: "" });
    try {
      if (preview && !(await preview.isCurrent())) {
        setDangers([]);
        throw new ApiError("something has changed since this dialog opened. Check the new plan above", 409, "not_done");
      }
      onResult(await accepting(dangers, () => confirmation.run(fields)));
      dialog.current?.close();
    } catch (caught) {
      const { dangers: refused, status } = asApiError(caught);
      if (refused.length > 0) setDangers([...dangers, ...refused]);
      // After a conflict, the preview shows what another attempt would do.
      else if (status === 409) await reload();
      setProgress({ busy: false, error: refused.length > 0 ? "" : describeFailure(caught) });
      if (!dialog.current?.open) onResult(describeFailure(caught));
    }
    refresh();
  });
  // A second press of Enter must not accept a danger that was not read.
  useLayoutEffect(() => void (dangers.length > 0 && cancel.current?.focus()), [dangers]);
  // The confirm button has lost the focus while it was disabled.
  useLayoutEffect(() => void (error && !dialog.current?.contains(document.activeElement) && cancel.current?.focus()), [error]);
  const handleClose = () => {
    // After a click in the dialog, Chromium restores a field's focus but not its caret, and ignores typing.
    const field = document.activeElement;
    if (field instanceof HTMLInputElement) {
      field.blur();
      field.focus();
    }
    onClose();
  };
  return html`
    <dialog ref=${dialog} aria-labelledby="dialog-title" onClose=${handleClose}>
      <form onSubmit=${handleSubmit} onInput=${() => setDangers([])}>
        <h2 id="dialog-title">${confirmation.title}</h2>
        ${isMissing && !failure && html`<p class="muted loading">Checking what would change…</p>`}
        ${failure && html`<p class="error" role="alert">${renderMessage(toSentence(failure.message))}${failure.isOutage && " Trying again…"}</p>`}
        ${preview?.content}
        ${confirmation.children}
        ${dangers.length > 0 && html`
          <div class="banner" role="alert">
            <strong>Refused.</strong>
            ${dangers.map(({ text }) => html`<p>${renderMessage(toSentence(text))}</p>`)}
          </div>`}
        ${error && html`<p class="error" role="alert">${renderMessage(error)}</p>`}
        <div class="tools">
          <button type="button" ref=${cancel} autofocus=${confirmation.destructive} disabled=${busy} onClick=${() => dialog.current?.close()}>Cancel</button>
          <button class=${confirmation.destructive || dangers.length > 0 ? "destructive" : "primary"} disabled=${busy || isMissing}>${confirmation.confirm ?? confirmation.label}${dangers.length > 0 && " anyway"}</button>
        </div>
      </form>
    </dialog>`;
}
