// The event history, newest first.

import { ApiError, getLines } from "../api.js";
import { formatDateTime } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, PAGE_SIZE, Pager, Panel, Select, relativeTime, renderLive, renderMessage, submitHandler, table } from "../parts.js";
import { link, setQuery, withQuery } from "../route.js";
import { SearchBox, SelectorBox } from "../selector.js";
import { State } from "../states.js";

/** @typedef {import("api").HistoryEvent & {failed?: boolean, node?: string, node_name?: string}} Event */

/** The first part of every kind. A test compares them with the server's. */
const KINDS = [
  "action", "admission", "api", "app", "audit", "cluster", "credential", "custom", "data", "exec", "file", "flow", "forward", "kv", "leader",
  "lease", "node", "outbox", "problem", "queue", "request", "rollout", "secret", "shell", "snapshot", "status", "task", "token", "topic", "webhook",
];
const PROBLEM_KINDS = [
  "problem.opened", "node.lost", "rollout.failed", "rollout.task_failed", "task.blocked", "task.dropped",
  "flow.blocked", "flow.dropped", "audit.dropped", "gap",
];
const RECENT_EVENT_COUNT = 7;

/**
 * @param {import("../api.js").Query} query
 * @returns {import("../live.js").Live<Event[]>}
 */
const useEvents = (query) => useLive(async () => {
  if (!/^\d{0,19}$/.test(String(query.before ?? ""))) throw new ApiError("the URL parameter `after` must be an event id", 400);
  return (await getLines("events/history", query)).reverse();
}, [query]);

/** @param {Event} event The text of a command that itself contains backticks is shown verbatim. */
const eventText = ({ kind, text }) => (kind.startsWith("exec") && text.split("`").length > 3 ? text : renderMessage(text));

/** @param {Event} event */
const eventTone = ({ kind, failed }) => (failed || PROBLEM_KINDS.includes(kind) ? "bad" : kind === "problem.warned" ? "warn" : "idle");

/** @param {Event} event A gap is not a stored event, so no filter selects it. */
const kindLink = ({ kind }) => (kind === "gap" ? kind : html`<a href=${withQuery({ kind })}>${kind}</a>`);

/** @param {import("../app.js").ViewProps} props */
export function Events({ query: { where, kind = "", who = "", after } }) {
  const live = useEvents({ where, kind, who, tail: PAGE_SIZE, before: after });
  const options = [["", "any"], ...[...new Set([...KINDS, kind])].filter(Boolean).map((name) => [name, name])];
  const filters = html`
    <${SearchBox} id="person" name="who" label="By" placeholder="By a person or token" value=${who}
      onSubmit=${submitHandler((fields) => setQuery({ who: fields.who.trim() }))} />
    <${Select} label="Kind" value=${kind} options=${options} onChange=${(/** @type {string} */ kind) => setQuery({ kind })} />`;
  return html`
    <${Heading} title="Events"><${SelectorBox} /><//>
    <${Panel} title="Newest first" id="events" tools=${filters}>
      ${renderLive(live, (events) => html`
        ${table(events, { key: (event) => event.id, empty: "No event matches." }, [
          ["Time", (event) => formatDateTime(event.time), "time"],
          ["Kind", (event) => html`<${State} tone=${eventTone(event)}>${kindLink(event)}<//>`, "wide"],
          ["Event", (event) => html`${eventText(event)}${event.who !== "cluster" && html`<div class="detail narrow">by ${event.who}</div>`}`],
          ["Node", (event) => event.node && html`<a href=${link("nodes", event.node)}>${event.node_name}</a>`, "wide"],
          ["By", ({ who }) => html`<a href=${withQuery({ who })}>${who}</a>`, "wide"],
        ])}
        <${Pager} next=${events.length >= PAGE_SIZE ? events.at(-1)?.id : null} names=${["Newest", "Older"]} />`)}
    <//>`;
}

/** @param {{where?: string}} props */
export function RecentEvents({ where }) {
  const live = useEvents({ where, tail: RECENT_EVENT_COUNT });
  return html`
    <${Panel} title="Recent events" tools=${html`<a href=${link("events", "", { where })}>All events</a>`}>
      ${renderLive(live, (events) => !events.length ? html`<${Note}>No events.<//>` : html`
        <ul class="events">
          ${events.map((event) => html`
            <li key=${event.id}>
              <${State} tone=${eventTone(event)}>${event.who !== "cluster" && `${event.who}: `}${eventText(event)}<//>${relativeTime(event.time)}
            </li>`)}
        </ul>`)}
    <//>`;
}
