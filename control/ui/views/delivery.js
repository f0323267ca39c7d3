// Blocked tasks, backlogs and dropped events.

import { formatAgo, formatCount, formatDuration, formatSize, toSentence } from "../format.js";
import { html } from "../html.js";
import { Panel, definitionList, detail } from "../parts.js";
import { withTasks } from "../route.js";
import { State } from "../states.js";

/** @import { InstanceDelivery, OutboxBacklog } from "api" */

/** Dropped events need attention for this long. The count itself never returns to zero. */
const RECENT_LOSS_MS = 24 * 3600 * 1000;

/** @param {OutboxBacklog} outbox */
const describeOutbox = ({ topic, records, bytes, oldest }) =>
  `${formatCount(records, "record")} in the outbox for ${topic} (${formatSize(bytes)}${oldest ? `, the oldest ${formatAgo(oldest)}` : ""})`;

/** @param {{backlog_bytes?: number | null, lag?: number | null, outbox?: OutboxBacklog[]}} taskOrInstance */
export const describeBacklog = ({ backlog_bytes: bytes, lag, outbox }) =>
  [bytes && formatSize(bytes), lag && formatCount(lag, "record"), ...(outbox ?? []).map(describeOutbox)].filter(Boolean).join(", ");

/** @param {InstanceDelivery | null | undefined} delivery */
const hasRecentLoss = (delivery) => Date.now() - (delivery?.last_dropped ?? 0) < RECENT_LOSS_MS;

/** @param {InstanceDelivery} delivery */
const describeLastDrop = ({ last_dropped: time, drop_cause: cause }) =>
  time ? `The last ${formatAgo(time)}${cause ? `: ${cause}` : ""}` : null;

/** @param {{delivery: InstanceDelivery}} props */
export function Delivery({ delivery }) {
  const { blocked, longest_blocked: longest, dropped, invalid } = delivery;
  return html`
    <${Panel} title="Delivery" id="delivery">
      ${definitionList([
        ["Blocked", longest && html`
          <${State} tone="bad"><a href=${withTasks({ state: "blocked" })}>${formatCount(blocked, "task")}</a><//>
          ${detail(`On ${longest.node}, for ${formatDuration(Date.now() - longest.blocked.since)}: ${longest.blocked.cause}`)}`],
        ["What to do", longest && detail(toSentence(longest.blocked.advice))],
        ["Backlog", describeBacklog(delivery)],
        ["Dropped", dropped > 0 && html`
          <${State} tone=${hasRecentLoss(delivery) ? "bad" : "idle"}>${formatCount(dropped, "event")}<//>${detail(describeLastDrop(delivery))}`],
        ["Invalid", invalid > 0 && formatCount(invalid, "event")],
      ])}
    <//>`;
}
