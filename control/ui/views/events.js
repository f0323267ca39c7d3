// The event history, newest first.

import { ApiError, getLines } from "../api.js";
import { dateTime } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Choice, Heading, Note, PAGE, Pager, Panel, loaded, prose, table, when } from "../parts.js";
import { link, setQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { State } from "../states.js";

/** @typedef {import("api").HistoryEvent & {failed?: boolean, node?: string, node_name?: string}} Event */

const KINDS = ["node", "task", "rollout", "flow", "app", "exec", "kv", "topic", "token", "leader", "cluster", "custom"];
const RECENT = 7;

/**
 * @param {import("../api.js").Query} query
 * @returns {import("../live.js").Live<Event[]>}
 */
const useEvents = (query) => useLive(async () => {
  if (!/^\d{0,19}$/.test(String(query.before ?? ""))) throw new ApiError("in this address, `after` must be the number of an event", 400);
  return (await getLines("events/history", query)).reverse();
}, [query]);

/** @param {Event} event A command that has backticks of its own is shown exactly. */
const textOf = ({ kind, text }) => (kind.startsWith("exec") && text.split("`").length > 3 ? text : prose(text));

/** @param {Event} event */
const toneOf = ({ kind, failed }) => (failed || ["node.lost", "rollout.failed", "audit.dropped", "gap"].includes(kind) ? "bad" : "idle");

/** @param {import("../app.js").ViewProps} props */
export function Events({ query: { where, kind = "", after } }) {
  const live = useEvents({ where, kind, tail: PAGE, before: after });
  const options = [["", "any"], ...[...new Set([...KINDS, kind])].filter(Boolean).map((each) => [each, each])];
  const choice = html`<${Choice} label="Kind" value=${kind} options=${options} onChange=${(/** @type {string} */ kind) => setQuery({ kind })} />`;
  return html`
    <${Heading} title="Events"><${SelectorBox} /><//>
    <${Panel} title="Newest first" id="events" tools=${choice}>
      ${loaded(live, (events) => html`
        ${table(events, { key: (event) => event.id, empty: "No event matches." }, [
          ["Time", (event) => dateTime(event.time), "time"],
          ["Kind", (event) => html`<${State} tone=${toneOf(event)}>${event.kind}<//>`, "wide"],
          ["Event", (event) => html`${textOf(event)}${event.who !== "cluster" && html`<div class="detail narrow">by ${event.who}</div>`}`],
          ["Node", (event) => event.node && html`<a href=${link("nodes", event.node)}>${event.node_name}</a>`, "wide"],
          ["By", (event) => event.who, "wide"],
        ])}
        <${Pager} next=${events.length >= PAGE ? events.at(-1)?.id : null} names=${["Newest", "Older"]} />`)}
    <//>`;
}

/** @param {{where?: string}} props */
export function RecentEvents({ where }) {
  const live = useEvents({ where, tail: RECENT });
  return html`
    <${Panel} title="Recent events" tools=${html`<a href=${link("events", "", { where })}>All events</a>`}>
      ${loaded(live, (events) => !events.length ? html`<${Note}>No events.<//>` : html`
        <ul class="events">
          ${events.map((event) => html`
            <li key=${event.id}>
              <${State} tone=${toneOf(event)}>${event.who !== "cluster" && `${event.who}: `}${textOf(event)}<//>${when(event.time)}
            </li>`)}
        </ul>`)}
    <//>`;
}
