// Lists of tasks: of the cluster, of an instance, or of a worker.

import { useEffect } from "preact/hooks";
import { Action } from "../actions.js";
import { getPage, may, write } from "../api.js";
import { dateTime, words } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Choice, Heading, PAGE, Pager, Panel, detail, loaded, table, when } from "../parts.js";
import { link, setQuery, withQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { State, isOffline } from "../states.js";
import { Logs } from "./logs.js";

/** @import { Task } from "api" */
/** @import { Route } from "../route.js" */
/** @typedef {{instance?: string, node?: string, query: Route["query"]}} Scope */

const STATES = ["running", "unhealthy", "scheduled", "pending", "fetching", "starting", "paused", "stopping", "complete", "stopped", "failed", "unknown", "lost"];
/** Few enough to keep the logs below them in sight. */
const ABOVE_LOGS = 10;

/** @param {import("../app.js").ViewProps} props */
export function Tasks({ query }) {
  const live = useTasks({ query }, PAGE);
  return html`<${Heading} title="Tasks"><${SelectorBox} /><//>${panel(live, { query })}`;
}

/** @param {Scope} scope */
export function TasksAndLogs(scope) {
  const live = useTasks(scope, ABOVE_LOGS);
  const tasks = live.data?.items ?? [];
  const id = scope.query.task ?? tasks.at(0)?.task;
  const task = tasks.find((each) => each.task === id);
  useEffect(() => {
    if (scope.query.task) document.getElementById("logs")?.scrollIntoView({ block: "center" });
  }, [scope.query.task]);
  return html`
    ${panel(live, scope, id)}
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
function status({ state, health, health_reason: sickness, reason, message, schedule, data_note: note }) {
  const isSick = health === "unhealthy";
  const text = isSick || health === "healthy" ? `${state}, ${health}` : state;
  const why = [reason ?? (isSick ? sickness : message), note, schedule?.next_run ? `next run ${dateTime(schedule.next_run)}` : null];
  return html`<${State} state=${state} tone=${isSick ? "bad" : undefined}>${text}<//>${why.map(detail)}`;
}

/**
 * @param {ReturnType<typeof useTasks>} live
 * @param {Scope} scope
 * @param {string} [shown] The task whose logs are open.
 */
function panel(live, { instance, node, query }, shown) {
  const options = [["", "any"], ...STATES.map((state) => [state, words(state)])];
  const choice = html`<${Choice} label="State" value=${query.state ?? ""} options=${options} onChange=${(/** @type {string} */ state) => setQuery({ state, task: "" })} />`;
  const logs = (/** @type {Task} */ task) =>
    instance || node ? withQuery({ task: task.task, after: query.after }) : link("nodes", task.node, { task: task.task });
  const empty = query.state || query.where ? "No task matches." : "No tasks.";
  return html`
    <${Panel} title=${instance || node ? "Tasks" : "By instance and worker"} id="tasks" tools=${choice}>
      ${loaded(live, ({ items, next }) => html`
        ${table(items, { key: (task) => task.task, empty }, [
          !instance && ["Instance", (task) => html`<a href=${link("instances", task.instance)}>${task.instance}</a>`],
          !node && ["Worker", (task) => html`<a href=${link("nodes", task.node)}>${task.node_name ?? task.node}</a>`],
          ["State", status],
          ["Since", (task) => when(task.since), "wide"],
          ["Version", (task) => task.version, "number wide"],
          ["Restarts", (task) => task.restarts, "number wide"],
          [may("operate") ? "Actions" : "Output", (task) => html`
            <div class="tools">
              <a class="button" href=${logs(task)} aria-current=${task.task === shown ? "true" : null}>Logs</a>
              <${Action} label="Restart" harmful title="Restart ${describe(task)}?" run=${() => restart(task)}>
                <p>The task stops and starts again.</p>
                ${isOffline(task.node_state) && html`<p class="error">${waits(task)}</p>`}
              <//>
            </div>`, "actions"],
        ])}
        <${Pager} next=${next} />`)}
    <//>`;
}

/** @param {Task} task */
const waits = (task) => `${task.node_name ?? task.node} is offline: the restart waits until it is back.`;

/** @param {Task} task */
async function restart(task) {
  await write("POST", `tasks/${encodeURIComponent(task.task)}/restart`);
  return `Requested a restart of ${describe(task)}.${isOffline(task.node_state) ? ` ${waits(task)}` : ""}`;
}
