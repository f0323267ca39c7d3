// The queue: commands and files that wait for their workers, and the stored outcomes.

import { Action } from "../actions.js";
import { currentSession, get, isSiteLimited, write } from "../api.js";
import { formatCount, formatDateTime, formatSize, humanize, stripAnsi } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, PAGE_SIZE, Pager, Panel, Select, advice, definitionList, detail, relativeTime, renderLive, table } from "../parts.js";
import { link, setQuery, withQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, Legend, State } from "../states.js";

/** @import { QueueDetails, QueueEntry, QueueTarget } from "api" */
/** @import { Live } from "../live.js" */

/** @type {Record<string, import("../states.js").Tone>} Waiting for a machine that is off is normal, and no reason for a warning. */
const TONES = { done: "ok", pending: "busy", started: "busy", not_done: "warn", expired: "warn", unknown: "warn", failed: "bad" };
const TARGET_STATES = ["waiting", "started", "done", "failed", "not_done", "unknown"];

/** @param {string} argument */
const quote = (argument) => (/^[\w./:=,@%+-]+$/.test(argument) ? argument : `'${argument.replaceAll("'", "'\\''")}'`);

/** @param {QueueEntry} entry */
const describe = ({ command, name, to }) => command?.map(quote).join(" ") ?? (to ? `${name} to ${to}` : name);

/** @param {{state: string}} subject An entry, or one of its workers. */
const entryState = ({ state }) => html`<${State} tone=${TONES[state] ?? "idle"}>${humanize(state)}<//>`;

/** @param {import("../app.js").ViewProps} props */
export function Queue({ query: { where, after } }) {
  /** @type {Live<QueueEntry[]>} */
  const live = useLive(() => get("queue", { where }), [where]);
  const empty = where ? "Nothing is queued for these workers."
    : html`Nothing is queued. ${advice("admin", "`exec --queue` and `file send --queue` reach workers that are off.")}`;
  const renderPage = (/** @type {QueueEntry[]} */ entries) => {
    const newestFirst = [...entries].reverse();
    const rest = newestFirst.slice(newestFirst.findIndex(({ id }) => id === after) + 1);
    return html`
      ${table(rest.slice(0, PAGE_SIZE), { key: ({ id }) => id, empty }, [
        ["Command or file", (entry) => html`<a href=${link("queue", entry.id)}>${describe(entry) || entry.id}</a>${detail(`${entry.kind} by ${entry.who}`)}`, "queued"],
        ["State", entryState],
        ["Workers", ({ counts }) => html`<${Bar} counts=${counts} tones=${TONES} /><${Legend} counts=${counts} tones=${TONES} />`],
        ["Queued", (entry) => relativeTime(entry.created_ms), "wide"],
      ])}
      <${Pager} next=${rest.length > PAGE_SIZE ? rest[PAGE_SIZE - 1].id : null} names=${["Newest", "Older"]} />`;
  };
  return html`
    <${Heading} title="Queue"><${SelectorBox} /><//>
    <${Panel} title=${where ? "With their outcomes on matching workers" : "Commands and files"} id="queue">${renderLive(live, renderPage)}<//>`;
}

/** @param {QueueEntry} entry */
function cancelAction({ id, counts, who }) {
  if (!counts.waiting || (isSiteLimited() && who !== currentSession()?.who)) return null;
  const run = async () => {
    /** @type {QueueEntry} */
    const { counts: { started } } = await write("POST", `queue/${id}/cancel`);
    return started ? `Cancelled. It continues on ${formatCount(started, "worker")}.` : "Cancelled.";
  };
  return html`
    <${Action} scope="admin" label="Cancel entry" title="Cancel this on ${formatCount(counts.waiting, "waiting worker")}?" destructive run=${run}>
      <p>It continues where it has already started.</p>
    <//>`;
}

/** @param {QueueTarget} target */
function result({ error, exit_code: code, path, note, stdout, stderr, truncated }) {
  const output = [stdout, stderr].map((text) => text?.trimEnd()).filter(Boolean).join("\n");
  return html`
    ${detail(error?.detail ?? (typeof code === "number" ? `exit code ${code}` : (path ?? note)))}
    ${detail(truncated ? "earlier output was not stored" : "")}
    ${output && html`<pre tabindex="0">${stripAnsi(output)}</pre>`}`;
}

/** @param {import("../app.js").ViewProps} props */
export function QueueView({ name: id, query: { state, after } }) {
  /** @type {Live<QueueDetails>} */
  const live = useLive(() => get(`queue/${encodeURIComponent(id)}`, { state, after, limit: PAGE_SIZE }), [id, state, after]);
  const options = [["", "all"], ...TARGET_STATES.map((name) => [name, humanize(name)])];
  const filter = html`<${Select} label="State" value=${state ?? ""} options=${options} onChange=${(/** @type {string} */ state) => setQuery({ state })} />`;
  return html`
    <${Heading} title=${id} parent=${["Queue", link("queue")]} badge=${live.data && !live.stale && entryState(live.data)}>
      ${live.data && cancelAction(live.data)}
    <//>
    <${Panel} title="Entry" id="entry">
      ${renderLive(live, (entry) => definitionList([
        [entry.kind === "file" ? "File" : "Command", html`<code>${describe(entry)}</code>`],
        [entry.kind === "file" ? "Size" : "Input", typeof entry.size === "number" && formatSize(entry.size)],
        ["Queued", `${formatDateTime(entry.created_ms)} by ${entry.who}`],
        [entry.finished_ms ? "Finished" : "Expires", formatDateTime(entry.finished_ms ?? entry.expires_ms)],
        ["Batch", entry.batch],
        ["Workers", html`<${Legend} counts=${entry.counts} tones=${TONES} href=${(/** @type {string} */ state) => withQuery({ state })} />`],
      ]))}
      ${live.data?.kind === "exec" && !live.data.command && html`<${Note}>Only admins see arguments and output.<//>`}
    <//>
    <${Panel} title="Workers" id="targets" tools=${filter}>
      ${renderLive(live, ({ targets, next }) => html`
        ${table(targets, { key: ({ node }) => node, empty: "No worker is in this state." }, [
          ["Worker", (target) => html`<a href=${link("nodes", target.node)}>${target.node_name ?? target.node}</a>`],
          ["State", entryState],
          ["Result", result, "queued"],
          ["Since", (target) => relativeTime(target.since_ms), "wide"],
        ])}
        <${Pager} next=${next} />`)}
    <//>`;
}
