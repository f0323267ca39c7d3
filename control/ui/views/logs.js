// The output of a task: live, searched on its worker, or downloaded.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, asApiError, queryString, stream } from "../api.js";
import { formatCount, formatDateTime, formatSize, formatTime, stripAnsi, toSentence } from "../format.js";
import { html } from "../html.js";
import { useVisible } from "../live.js";
import { Note, Panel, Select, lazyTitle, renderMessage, submitHandler } from "../parts.js";
import { setQuery } from "../route.js";
import { SearchBox } from "../selector.js";
import { State } from "../states.js";

/** @import { LogEntry } from "api" */
/** @import { Content } from "../html.js" */

const TAIL_LINES = 200;
const MAX_LINES = 1000;
const MAX_LINE_CHARS = 4000;
const RETRY_DELAY_MS = 3000;
/** The delay between two batches, so that a noisy task cannot freeze the page. */
const BATCH_DELAY_MS = 100;
/** A download fails after this long without data. */
const DOWNLOAD_IDLE_TIMEOUT_MS = 90000;
/** The browser needs a moment to start saving a file. */
const FILE_URL_LIFETIME_MS = 60000;
/** The statuses of an invalid filter, and of a worker that is too old for filters. Retrying cannot help. */
const PERMANENT_STATUSES = [400, 501];
const PERIODS = [["", "any time"], ["10m", "last 10 minutes"], ["1h", "last hour"], ["24h", "last 24 hours"]];

/** @param {number} ms */
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/**
 * A scrollable box that follows new text, unless the user has scrolled up.
 * @param {{label: string, children?: Content}} props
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

/**
 * Renders each line once, when it arrives. Preact then skips the lines that it already shows.
 * @param {string} path The log's route, with its filters.
 * @param {(entry: LogEntry, key: number) => Content} renderLine
 */
function useLog(path, renderLine) {
  const empty = { lines: /** @type {Content[]} */ ([]), status: "connecting", error: "" };
  const [log, setLog] = useState(empty);
  useEffect(() => setLog(empty), [path]);
  // Stream only while the tab is visible: a browser allows only six connections to a server, across all tabs.
  const visible = useVisible();
  useEffect(() => {
    if (!visible) return;
    const abort = new AbortController();
    const follow = async () => {
      /** @type {Content[]} */
      let lines = [];
      let number = 0;
      let status = "following";
      for await (const batch of stream(`${path}&follow=forever&tail=${TAIL_LINES}`, abort)) {
        if (abort.signal.aborted) return;
        const notice = batch.findLast((entry) => ["unreachable", "reachable"].includes(entry.notice))?.notice;
        if (notice) status = notice === "reachable" ? "following" : "worker unreachable";
        lines = [...lines, ...batch.slice(-MAX_LINES).map((entry) => renderLine(entry, number++))].slice(-MAX_LINES);
        setLog({ lines, status, error: "" });
        await sleep(BATCH_DELAY_MS);
      }
    };
    (async () => {
      while (!abort.signal.aborted) {
        const error = await follow().then(() => null, asApiError);
        const isPermanent = PERMANENT_STATUSES.includes(error?.status ?? 0);
        if (!abort.signal.aborted) setLog((log) => ({ ...log, status: isPermanent ? "failed" : "reconnecting", error: error?.message ?? "" }));
        if (isPermanent) return;
        await sleep(RETRY_DELAY_MS);
      }
    })();
    return () => abort.abort();
  }, [visible, path]);
  return log;
}

/** @param {LogEntry} entry */
function text({ notice, detail, bytes, text }) {
  if (notice === "missed") return `${formatSize(bytes ?? 0)} of output were lost to log rotation`;
  if (notice) return detail ? `output is unavailable: ${detail}` : `the worker is ${notice}`;
  const stripped = stripAnsi(text ?? "");
  return stripped.length > MAX_LINE_CHARS ? `${stripped.slice(0, MAX_LINE_CHARS)}…` : stripped;
}

/**
 * @param {string} line
 * @param {string} search
 */
function highlight(line, search) {
  if (!search) return line;
  const pattern = new RegExp(`(${search.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
  return line.split(pattern).map((part, index) => (index % 2 ? html`<mark>${part}</mark>` : part));
}

/**
 * @param {LogEntry} entry
 * @param {{key: number, search: string}} options
 */
function logLine(entry, { key, search }) {
  const { time, notice, stream } = entry;
  return html`
    <div key=${key} class="line ${notice ? "event" : stream}">
      <time onPointerEnter=${time && lazyTitle(() => formatDateTime(time))}>${time && formatTime(time)}</time><span>${highlight(text(entry), search)}</span>
    </div>`;
}

/**
 * Reads a log to its end, as text with timestamps. Fails rather than return a part of it.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(lines: number) => void} onProgress
 */
async function readLog(path, signal, onProgress) {
  const request = new AbortController();
  // Safari has `AbortSignal.any` only from version 17.4.
  signal.throwIfAborted();
  signal.addEventListener("abort", () => request.abort(), { once: true });
  const startTimer = () => setTimeout(() => request.abort(), DOWNLOAD_IDLE_TIMEOUT_MS);
  let timer = startTimer();
  const lines = [];
  for await (const batch of stream(path, { signal: request.signal })) {
    clearTimeout(timer);
    timer = startTimer();
    for (const entry of batch) {
      if (entry.notice && entry.notice !== "missed") throw new ApiError(text(entry), 503);
      lines.push(entry.notice ? `${text(entry)}\n` : `${[entry.time, entry.stream, entry.text].filter(Boolean).join(" ")}\n`);
    }
    onProgress(lines.length);
  }
  return new Blob([lines.join("")], { type: "text/plain" });
}

/**
 * @param {string} path
 * @param {string} fileName
 */
function useDownload(path, fileName) {
  const [state, setState] = useState(/** @type {{abort?: AbortController, lines?: number, error?: string}} */ ({}));
  useEffect(() => () => state.abort?.abort(), [state.abort]);
  const start = async () => {
    const abort = new AbortController();
    setState({ abort });
    try {
      const href = URL.createObjectURL(await readLog(path, abort.signal, (lines) => setState({ abort, lines })));
      Object.assign(document.createElement("a"), { href, download: fileName }).click();
      setTimeout(() => URL.revokeObjectURL(href), FILE_URL_LIFETIME_MS);
      setState({});
    } catch (caught) {
      setState(abort.signal.aborted ? {} : { error: `The download failed: ${asApiError(caught).message}` });
    }
  };
  return { ...state, start };
}

/** @param {{task: string, title: string, services: string[], query: import("../route.js").Route["query"]}} props */
export function Logs({ task, title, services, query: { grep = "", since = "", service = "", after } }) {
  const path = `tasks/${encodeURIComponent(task)}/logs${queryString({ format: "json", grep, ignore_case: grep && true, since, service })}`;
  const { lines, status, error } = useLog(path, (entry, key) => logLine(entry, { key, search: grep }));
  const download = useDownload(path, `${task}.log`);
  const isFiltered = Boolean(grep || since || service);
  const serviceOptions = [["", "all"], ...[...new Set([...services, service])].filter(Boolean).map((name) => [name, name])];
  const tone = ["following", "connecting"].includes(status) ? "busy" : "warn";
  const emptyText = status === "connecting" ? "Asking the worker…" : isFiltered ? "Nothing matches." : "No output yet.";
  return html`
    <${Panel} title="Logs of ${title}" id="logs" tools=${html`<${State} tone=${tone}>${status}<//>`}>
      <div class="log-tools">
        <${SearchBox} id="grep" name="grep" label="Search the log" placeholder="Search the whole log" value=${grep}
          onSubmit=${submitHandler((fields) => setQuery({ grep: fields.grep, after }))} />
        ${serviceOptions.length > 1 && html`
          <${Select} label="Service" value=${service} options=${serviceOptions} onChange=${(/** @type {string} */ service) => setQuery({ service, after })} />`}
        <${Select} label="From" value=${since} options=${PERIODS} onChange=${(/** @type {string} */ since) => setQuery({ since, after })} />
        <button onClick=${() => (download.abort ? download.abort.abort() : download.start())}>
          ${download.abort ? `Cancel (${formatCount(download.lines ?? 0, "line")})` : isFiltered ? "Download matches" : "Download"}
        </button>
      </div>
      ${[error, download.error].map((message) => message && html`<p class="note error">${renderMessage(toSentence(message))}</p>`)}
      ${isFiltered && lines.length >= TAIL_LINES && html`<${Note}>These are the newest matches. The download has all of them.<//>`}
      ${!lines.length ? !error && html`<${Note}>${emptyText}<//>` : html`<${Output} label="Task output">${lines}<//>`}
    <//>`;
}
