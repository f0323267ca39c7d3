// The live output of a task.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { asApiError, stream } from "../api.js";
import { formatDateTime, formatSize, formatTime, stripAnsi, toSentence } from "../format.js";
import { html } from "../html.js";
import { useVisible } from "../live.js";
import { Note, Panel, renderMessage } from "../parts.js";
import { State } from "../states.js";

/** @import { LogEntry } from "api" */
/** @typedef {LogEntry & {number: number}} Line */

const TAIL_LINES = 200;
const MAX_LINES = 1000;
const MAX_LINE_CHARS = 4000;
const RETRY_DELAY_MS = 3000;
/** The delay between two batches, so that a noisy task cannot freeze the page. */
const BATCH_DELAY_MS = 100;

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * A scrollable box that follows new text, unless the user has scrolled up.
 * @param {{label: string, children?: import("../html.js").Content}} props
 */
export function Output({ label, children }) {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const atEnd = useRef(true);
  useLayoutEffect(() => {
    if (atEnd.current) box.current?.scrollTo(0, box.current.scrollHeight);
  });
  const onScroll = (/** @type {{currentTarget: HTMLElement}} */ { currentTarget: { scrollHeight, scrollTop, clientHeight } }) => {
    atEnd.current = scrollHeight - scrollTop - clientHeight < 20;
  };
  return html`<div class="output" ref=${box} role="group" aria-label=${label} tabindex="0" onScroll=${onScroll}>${children}</div>`;
}

/** @param {string} task */
function useLog(task) {
  const [log, setLog] = useState({ lines: /** @type {Line[]} */ ([]), status: "connecting", error: "" });
  // Stream only while the tab is visible: a browser allows only six connections to a server, across all tabs.
  const visible = useVisible();
  useEffect(() => {
    if (!visible) return;
    const abort = new AbortController();
    const follow = async () => {
      /** @type {Line[]} */
      let lines = [];
      let number = 0;
      let status = "following";
      for await (const batch of stream(`tasks/${encodeURIComponent(task)}/logs?format=json&follow=forever&tail=${TAIL_LINES}`, abort)) {
        const notice = batch.findLast((entry) => ["unreachable", "reachable"].includes(entry.notice))?.notice;
        if (notice) status = notice === "reachable" ? "following" : "worker unreachable";
        lines = [...lines, ...batch.map((entry) => ({ ...entry, number: number++ }))].slice(-MAX_LINES);
        setLog({ lines, status, error: "" });
        await sleep(BATCH_DELAY_MS);
      }
    };
    (async () => {
      while (!abort.signal.aborted) {
        const error = await follow().then(() => "", (error) => asApiError(error).message);
        if (!abort.signal.aborted) setLog((log) => ({ ...log, status: "reconnecting", error }));
        await sleep(RETRY_DELAY_MS);
      }
    })();
    return () => abort.abort();
  }, [visible]);
  return log;
}

/** @param {Line} line */
function text({ notice, detail, bytes, text }) {
  if (notice === "missed") return `${formatSize(bytes ?? 0)} of output were lost to log rotation`;
  if (notice) return detail ? `output is unavailable: ${detail}` : `the worker is ${notice}`;
  const stripped = stripAnsi(text ?? "");
  return stripped.length > MAX_LINE_CHARS ? `${stripped.slice(0, MAX_LINE_CHARS)}…` : stripped;
}

/** @param {{task: string, title: string}} props */
export function Logs({ task, title }) {
  const { lines, status, error } = useLog(task);
  const tone = status === "following" ? "busy" : "warn";
  return html`
    <${Panel} title="Logs of ${title}" id="logs" tools=${html`<${State} tone=${tone}>${status}<//>`}>
      ${error && html`<p class="note error">${renderMessage(toSentence(error))}</p>`}
      ${!lines.length ? !error && html`<${Note}>No output yet.<//>` : html`
        <${Output} label="Task output">
          ${lines.map((line) => html`
            <div key=${line.number} class="line ${line.notice ? "event" : line.stream}">
              <time title=${line.time && formatDateTime(line.time)}>${line.time && formatTime(line.time)}</time><span>${text(line)}</span>
            </div>`)}
        <//>`}
    <//>`;
}
