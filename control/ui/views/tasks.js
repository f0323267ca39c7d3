// Lists of tasks: of the cluster, of an instance, or of a worker.

import { useEffect } from "preact/hooks";
import { Action } from "../actions.js";
import { getPage, hasScope, write } from "../api.js";
import { formatDateTime, humanize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE_SIZE, Pager, Panel, Select, detail, relativeTime, renderLive, table } from "../parts.js";
import { link, setQuery, withQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { State, isOffline } from "../states.js";
import { Logs } from "./logs.js";

/** @import { Task } from "api" */
/** @import { Route } from "../route.js" */
/** @typedef {{instance?: string, node?: string, query: Route["query"]}} Scope */

const STATES = ["running", "unhealthy", "scheduled", "pending", "fetching", "starting", "paused", "stopping", "complete", "stopped", "failed", "unknown", "lost"];
/** Few enough that the logs below the list stay in view. */
const PAGE_SIZE_WITH_LOGS = 10;

/** @param {import("../app.js").ViewProps} props */
export function Tasks({ query }) {
  const live = useTasks({ query }, PAGE_SIZE);
  return html`<${Heading} title="Tasks"><${SelectorBox} /><//>${tasksPanel(live, { query })}`;
}

/** @param {Scope} scope */
export function TasksAndLogs(scope) {
  const live = useTasks(scope, PAGE_SIZE_WITH_LOGS);
  const tasks = live.data?.items ?? [];
  const id = scope.query.task ?? tasks.at(0)?.task;
  const task = tasks.find((candidate) => candidate.task === id);
  useEffect(() => {
    if (scope.query.task) document.getElementById("logs")?.scrollIntoView({ block: "center" });
  }, [scope.query.task]);
  return html`
    ${tasksPanel(live, scope, id)}
    ${id && html`<${Logs} key=${id} task=${id} title=${task ? describe(task) : id} />`}`;
}

/**
 * @param {Scope} scope
 * @param {number} limit
 * @returns {import("../live.js").Live<import("../api.js").Page<Task>>}
 */
function useTasks({ instance, node, query: { where, state, after } }, limit) {
  const query = { instance, node, where, after, limit, ...(state === "unhealthy" ? { unhealthy: true } : { state }) };
  return useLive(() => getPage("tasks", query), [query]);
}

/** @param {Task} task */
const describe = (task) => `${task.instance} on ${task.node_name ?? task.node}`;

/** @param {Task} task */
function statusCell({ state, health, health_reason: healthReason, reason, message, schedule, data_note: note }) {
  const isUnhealthy = health === "unhealthy";
  const text = isUnhealthy || health === "healthy" ? `${state}, ${health}` : state;
  const details = [reason ?? (isUnhealthy ? healthReason : message), note, schedule?.next_run ? `next run ${formatDateTime(schedule.next_run)}` : null];
  return html`<${State} state=${state} tone=${isUnhealthy ? "bad" : undefined}>${text}<//>${details.map(detail)}`;
}

/**
 * @param {ReturnType<typeof useTasks>} live
 * @param {Scope} scope
 * @param {string} [selectedTask] The task whose logs are open.
 */
function tasksPanel(live, { instance, node, query }, selectedTask) {
  const options = [["", "any"], ...STATES.map((state) => [state, humanize(state)])];
  const stateSelect = html`<${Select} label="State" value=${query.state ?? ""} options=${options} onChange=${(/** @type {string} */ state) => setQuery({ state, task: "" })} />`;
  const logsLink = (/** @type {Task} */ task) =>
    instance || node ? withQuery({ task: task.task, after: query.after }) : link("nodes", task.node, { task: task.task });
  const empty = query.state || query.where ? "No task matches." : "No tasks.";
  return html`
    <${Panel} title=${instance || node ? "Tasks" : "By instance and worker"} id="tasks" tools=${stateSelect}>
      ${renderLive(live, ({ items, next }) => html`
        ${table(items, { key: (task) => task.task, empty }, [
          !instance && ["Instance", (task) => html`<a href=${link("instances", task.instance)}>${task.instance}</a>`],
          !node && ["Worker", (task) => html`<a href=${link("nodes", task.node)}>${task.node_name ?? task.node}</a>`],
          ["State", statusCell],
          ["Since", (task) => relativeTime(task.since), "wide"],
          ["Version", (task) => task.version, "number wide"],
          ["Restarts", (task) => task.restarts, "number wide"],
          [hasScope("operate") ? "Actions" : "Output", (task) => html`
            <div class="tools">
              <a class="button" href=${logsLink(task)} aria-current=${task.task === selectedTask ? "true" : null}>Logs</a>
              <${Action} label="Restart" destructive title="Restart ${describe(task)}?" run=${() => restart(task)}>
                <p>The task stops and starts again.</p>
                ${isOffline(task.node_state) && html`<p class="error">${offlineWarning(task)}</p>`}
              <//>
            </div>`, "actions"],
        ])}
        <${Pager} next=${next} />`)}
    <//>`;
}

/** @param {Task} task */
const offlineWarning = (task) => `${task.node_name ?? task.node} is offline: the restart takes effect when it reconnects.`;

/** @param {Task} task */
async function restart(task) {
  await write("POST", `tasks/${encodeURIComponent(task.task)}/restart`);
  return `Requested a restart of ${describe(task)}.${isOffline(task.node_state) ? ` ${offlineWarning(task)}` : ""}`;
}
