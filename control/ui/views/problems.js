// The problems that the server has found, most severe first. The page only decides where each one links to.

import { Action } from "../actions.js";
import { isSiteLimited, write } from "../api.js";
import { loadStatus } from "../connection.js";
import { formatNames, formatNumber, humanize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Note, Panel, detail, relativeTime, renderLive } from "../parts.js";
import { link, withQuery } from "../route.js";
import { allOf } from "../selector.js";
import { State, severityTone } from "../states.js";

/** @import { Status } from "api" */

/** The server's limit. */
export const MAX_PROBLEMS = 1000;

/**
 * @param {Status} status
 * @param {string} name
 */
export const problemsOfInstance = ({ problems }, name) => problems.filter((problem) => problem.subject === "instance" && problem.name === name);

/**
 * @param {string} kind
 * @param {number} count
 */
export const describeKind = (kind, count) => `${humanize(kind)}${count > 1 ? ` (${formatNumber(count)})` : ""}`;

/**
 * @param {Status["problems"][number]} problem
 * @param {string} [where]
 */
function problemLink({ subject, name, node, task, state }, where) {
  switch (subject) {
    case "worker":
      return name && node ? link("nodes", node) : link("nodes", "", { where: allOf(where, "role=worker", state ? `state=${state}` : "") });
    case "instance": return link("instances", name ?? "", { where, state, task });
    case "service": return link("services", name ?? "", { where });
    case "queue": return link("queue", name ?? "");
    case "topic": return link("topics", name ?? "");
    case "secret": return link("secrets");
    case "webhook": return link("webhooks");
    default: return isSiteLimited() ? null : link("control");
  }
}

/** @param {Status["problems"][number]} problem */
function dismissButton({ kind, name, message, node, count }) {
  // The instance's name would also dismiss its missing tasks in other rows, so these are dismissed by their worker.
  const isOfWorker = kind === "task_missing";
  if (isOfWorker && count > 1) return null;
  const run = () => write("POST", "problems/ack", { kind, name: isOfWorker ? node : name }).then(() => "Dismissed.");
  return html`
    <${Action} label="Dismiss" title="Dismiss this problem?" run=${run}>
      <p>${message}</p>
      <p>${isOfWorker ? "This covers every missing task of this worker." : "This covers every site that you can see, whatever the filter."} If it happens again, it is listed again.</p>
    <//>`;
}

/** @param {{status: Status, isCurrent: boolean, isExpanded: boolean, where?: string}} props */
export function Problems({ status: { problems, critical, warnings }, isCurrent, isExpanded, where }) {
  const omitted = critical + warnings - problems.length;
  if (!problems.length) {
    return html`
      <p class="all-clear">
        ${isCurrent ? html`<${State} tone="ok">Nothing needs attention.<//>` : html`<${State} tone="idle">Waiting for current data.<//>`}
      </p>`;
  }
  return html`
    ${problemList(problems, where)}
    ${omitted > 0 && html`
      <${Note}>And ${formatNumber(omitted)} more. ${isExpanded ? "Filter to see them." : html`<a href=${withQuery({ problems: "all" })}>Show all</a>`}<//>`}`;
}

/** @param {{where?: string, select: (status: Status) => Status["problems"]}} props The problems of one node or instance, if it has any. */
export function OwnProblems({ where, select }) {
  const live = useLive(() => loadStatus({ where, limit: MAX_PROBLEMS }), [where]);
  if (live.data ? !select(live.data).length : !live.error) return null;
  return html`<${Panel} title="Needs attention" id="problems">${renderLive(live, (status) => problemList(select(status), where))}<//>`;
}

/** @param {Status["problems"][number]} problem */
const siteNames = ({ sites = [], more_sites: more = 0 }) => sites.length > 0 && html`
  <div class="detail sites">${sites.length === 1 ? "Site" : "Sites"} ${formatNames(sites, sites.length + more)}</div>`;

/**
 * @param {Status["problems"]} problems
 * @param {string} [where]
 */
const problemList = (problems, where) => html`
  <ul class="problems">
    ${problems.map((problem) => html`
      <li data-kind=${problem.kind}>
        <a href=${problemLink(problem, where)}>
          ${relativeTime(problem.since)}
          <${State} tone=${severityTone(problem.severity)}>${problem.message}<//>${siteNames(problem)}${detail(problem.detail)}
        </a>
        ${detail(problem.advice)}
        ${problem.dismissible && dismissButton(problem)}
      </li>`)}
  </ul>`;
