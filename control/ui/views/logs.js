// The live output of a task.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { asApiError, stream } from "../api.js";
import { clock, dateTime, plain, sentence, size } from "../format.js";
import { html } from "../html.js";
import { useVisible } from "../live.js";
import { Note, Panel, prose } from "../parts.js";
import { State } from "../states.js";

/** @import { LogEntry } from "api" */
/** @typedef {LogEntry & {number: number}} Line */

const TAIL = 200;
const KEPT_LINES = 1000;
const KEPT_CHARACTERS = 4000;
const RETRY = 3000;
/** Between two batches, so that a noisy task cannot freeze the page. */
const PAUSE = 100;

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * Scrolls with new text, unless the reader has scrolled up.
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
  // A browser has only six connections to a server, for all its tabs.
  const visible = useVisible();
  useEffect(() => {
    if (!visible) return;
    const abort = new AbortController();
    const follow = async () => {
      let [lines, number, status] = [/** @type {Line[]} */ ([]), 0, "following"];
      for await (const batch of stream(`tasks/${encodeURIComponent(task)}/logs?format=json&follow=forever&tail=${TAIL}`, abort)) {
        const notice = batch.findLast((entry) => ["unreachable", "reachable"].includes(entry.notice))?.notice;
        if (notice) status = notice === "reachable" ? "following" : "worker unreachable";
        lines = [...lines, ...batch.map((entry) => ({ ...entry, number: number++ }))].slice(-KEPT_LINES);
        setLog({ lines, status, error: "" });
        await sleep(PAUSE);
      }
    };
    (async () => {
      while (!abort.signal.aborted) {
        const error = await follow().then(() => "", (error) => asApiError(error).message);
        if (!abort.signal.aborted) setLog((log) => ({ ...log, status: "reconnecting", error }));
        await sleep(RETRY);
      }
    })();
    return () => abort.abort();
  }, [visible]);
  return log;
}

/** @param {Line} line */
function text({ notice, detail, bytes, text }) {
  if (notice === "missed") return `${size(bytes ?? 0)} of output were rotated away`;
  if (notice) return `the worker is ${notice}${detail ? `: ${detail}` : ""}`;
  const whole = plain(text ?? "");
  return whole.length > KEPT_CHARACTERS ? `${whole.slice(0, KEPT_CHARACTERS)}…` : whole;
}

/** @param {{task: string, title: string}} props */
export function Logs({ task, title }) {
  const { lines, status, error } = useLog(task);
  const tone = status === "following" ? "busy" : "warn";
  return html`
    <${Panel} title="Logs of ${title}" id="logs" tools=${html`<${State} tone=${tone}>${status}<//>`}>
      ${error && html`<p class="note error">${prose(sentence(error))}</p>`}
      ${!lines.length ? !error && html`<${Note}>No output yet.<//>` : html`
        <${Output} label="Output of the task">
          ${lines.map((line) => html`
            <div key=${line.number} class="line ${line.notice ? "event" : line.stream}">
              <time title=${line.time && dateTime(line.time)}>${line.time && clock(line.time)}</time><span>${text(line)}</span>
            </div>`)}
        <//>`}
    <//>`;
}
