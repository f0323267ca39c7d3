// The output of a task or of a stopped instance: live, searched on the workers, or downloaded.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, asApiError, get, queryString, stream } from "../api.js";
import { formatCount, formatDateTime, formatSize, formatTime, stripAnsi, toSentence } from "../format.js";
import { html } from "../html.js";
import { useLive, useVisible } from "../live.js";
import { Note, Panel, Select, lazyTitle, renderLive, renderMessage, submitHandler } from "../parts.js";
import { setQuery } from "../route.js";
import { SearchBox, allOf } from "../selector.js";
import { State } from "../states.js";

/** @import { Instance, LogEntry, Summary } from "api" */
/** @import { Content } from "../html.js" */
/** @import { Route } from "../route.js" */

const TAIL_LINES = 200;
const MAX_LINES = 1000;
const MAX_LINE_CHARS = 4000;
const RETRY_DELAY_MS = 3000;
const WORKERS_POLL_INTERVAL_MS = 60000;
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
 * @param {{tail: number, isFollowed: boolean, renderLine: (entry: LogEntry, key: number) => Content}} options
 */
function useLog(path, { tail, isFollowed, renderLine }) {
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
      let status = isFollowed ? "following" : "reading";
      for await (const batch of stream(`${path}&follow=${isFollowed ? "forever" : "false"}&tail=${tail}`, abort)) {
        if (abort.signal.aborted) return;
        const notice = batch.findLast((entry) => ["unreachable", "reachable"].includes(entry.notice))?.notice;
        if (notice && isFollowed) status = notice === "reachable" ? "following" : "worker unreachable";
        lines = [...lines, ...batch.slice(-MAX_LINES).map((entry) => renderLine(entry, number++))].slice(-MAX_LINES);
        setLog({ lines, status, error: "" });
        await sleep(BATCH_DELAY_MS);
      }
    };
    (async () => {
      while (!abort.signal.aborted) {
        const error = await follow().then(() => null, asApiError);
        const isPermanent = PERMANENT_STATUSES.includes(error?.status ?? 0);
        const status = isPermanent ? "failed" : error || isFollowed ? "reconnecting" : "ended";
        if (!abort.signal.aborted) setLog((log) => ({ ...log, status, error: error?.message ?? "" }));
        if (status !== "reconnecting") return;
        await sleep(RETRY_DELAY_MS);
      }
    })();
    return () => abort.abort();
  }, [visible, path, tail]);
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
 * @param {{key: number, search: string, namesWorker: boolean}} options
 */
function logLine(entry, { key, search, namesWorker }) {
  const { time, notice, stream } = entry;
  return html`
    <div key=${key} class="line ${notice ? "event" : stream}">
      <time onPointerEnter=${time && lazyTitle(() => formatDateTime(time))}>${time && formatTime(time)}</time>
      ${namesWorker && html`<code class="worker">${entry.node_name}</code>`}
      <span>${highlight(text(entry), search)}</span>
    </div>`;
}

/**
 * Reads a log to its end, as text with timestamps. Fails rather than return a part of it.
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {{namesWorker: boolean, onProgress: (lines: number) => void}} options
 */
async function readLog(path, signal, { namesWorker, onProgress }) {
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
      lines.push(entry.notice ? `${text(entry)}\n` : `${[entry.time, namesWorker && entry.node_name, entry.stream, entry.text].filter(Boolean).join(" ")}\n`);
    }
    onProgress(lines.length);
  }
  return new Blob([lines.join("")], { type: "text/plain" });
}

/**
 * @param {string} path
 * @param {{fileName: string, namesWorker: boolean}} options
 */
function useDownload(path, { fileName, namesWorker }) {
  const [state, setState] = useState(/** @type {{abort?: AbortController, lines?: number, error?: string}} */ ({}));
  useEffect(() => () => state.abort?.abort(), [state.abort]);
  const start = async () => {
    const abort = new AbortController();
    setState({ abort });
    try {
      const href = URL.createObjectURL(await readLog(path, abort.signal, { namesWorker, onProgress: (lines) => setState({ abort, lines }) }));
      Object.assign(document.createElement("a"), { href, download: fileName }).click();
      setTimeout(() => URL.revokeObjectURL(href), FILE_URL_LIFETIME_MS);
      setState({});
    } catch (caught) {
      setState(abort.signal.aborted ? {} : { error: `The download failed: ${asApiError(caught).message}` });
    }
  };
  return { ...state, start };
}

/** @param {{task: string, title: string, services: string[], query: Route["query"]}} props */
export const TaskLogs = ({ task, ...props }) => html`<${Logs} route="tasks" name=${task} tail=${TAIL_LINES} ...${props} />`;

/** @param {{instance: Instance, query: Route["query"]}} props The cluster forgets a stopped instance's tasks, but its workers keep their logs. */
export function StoppedInstanceLogs({ instance, query }) {
  const where = allOf(query.where, "role=worker");
  /** @type {import("../live.js").Live<Summary>} */
  const workers = useLive(() => get("summary/nodes", { where: allOf(where, instance.where ?? "") }), [where], WORKERS_POLL_INTERVAL_MS);
  if (!workers.data) return renderLive(workers, () => null);
  // `tail` applies to each worker, and a large fleet must not send far more than the page keeps.
  const tail = Math.min(TAIL_LINES, Math.ceil(MAX_LINES / workers.data.total));
  return html`<${Logs} route="instances" name=${instance.instance} title=${instance.instance} tail=${tail} query=${query} />`;
}

/** @param {{route: "tasks" | "instances", name: string, title: string, tail: number, services?: string[], query: Route["query"]}} props */
function Logs({ route, name, title, tail, services = [], query: { grep = "", since = "", service = "", where, after } }) {
  const isMerged = route === "instances";
  const filters = queryString({ format: "json", grep, ignore_case: grep && true, since, service, where: isMerged ? where : "" });
  const path = `${route}/${encodeURIComponent(name)}/logs${filters}`;
  const { lines, status, error } = useLog(path, {
    tail,
    isFollowed: !isMerged,
    renderLine: (entry, key) => logLine(entry, { key, search: grep, namesWorker: isMerged }),
  });
  const download = useDownload(path, { fileName: `${name}.log`, namesWorker: isMerged });
  const isFiltered = Boolean(grep || since || service);
  const serviceOptions = [["", "all"], ...[...new Set([...services, service])].filter(Boolean).map((name) => [name, name])];
  const tone = status === "ended" ? "idle" : ["following", "connecting", "reading"].includes(status) ? "busy" : "warn";
  const emptyText = ["connecting", "reading"].includes(status) ? `Asking the ${isMerged ? "workers" : "worker"}…`
    : isFiltered ? "Nothing matches." : isMerged ? "No output." : "No output yet.";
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
      ${isMerged && html`<${Note}>At most the last ${formatCount(tail, "line")} from each connected worker. Filter by worker, search or download to see more.<//>`}
      ${!isMerged && isFiltered && lines.length >= TAIL_LINES && html`<${Note}>These are the newest matches. The download has all of them.<//>`}
      ${!lines.length ? !error && html`<${Note}>${emptyText}<//>` : html`<${Output} label="Task output">${lines}<//>`}
    <//>`;
}
