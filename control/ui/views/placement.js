// Where an instance runs, what it reserves, and which of its tasks have no worker.

import { formatCount, formatNumber, formatSize, toSentence } from "../format.js";
import { html } from "../html.js";
import { Note, Panel, detail, renderMessage } from "../parts.js";
import { link } from "../route.js";
import { hasLabel } from "../selector.js";
import { State } from "../states.js";

/** @import { Instance } from "api" */

const MAX_LISTED_GROUPS = 10;

/** @param {{on: string, per?: string | null}} placement */
export const describePlacement = ({ on, per }) => (per ? `${on} per ${per}` : on);

/** @param {Instance} instance */
export const describeReservation = ({ reserve }) => reserve &&
  `${[reserve.memory && `${formatSize(reserve.memory)} of memory`, reserve.cpu && formatCount(reserve.cpu / 1000, "CPU")].filter(Boolean).join(" and ")} per task`;

/** @param {{instance: Instance}} props */
export function UnplacedTasks({ instance: { pending, reason, per, pending_groups: groups = [] } }) {
  const listed = groups.slice(0, MAX_LISTED_GROUPS);
  const title = `${formatCount(pending, "task")} without a worker`;
  if (!per || !listed.length) return pending > 0 && html`<p class="banner warn" id="unplaced">${title}: ${renderMessage(reason ?? "")}</p>`;
  const unlistedTasks = pending - listed.reduce((sum, group) => sum + group.pending, 0);
  return html`
    <${Panel} title=${title} id="unplaced">
      <ul class="problems">
        ${listed.map((group) => html`
          <li key=${group.value}>
            <a href=${link("nodes", "", { where: hasLabel(per, group.value) })}>
              <${State} tone="warn">${per}=${group.value} lacks ${formatCount(group.pending, "task")}<//>${detail(toSentence(group.reason))}
            </a>
          </li>`)}
      </ul>
      ${unlistedTasks > 0 && html`<${Note}>And ${formatNumber(unlistedTasks)} more.<//>`}
    <//>`;
}
