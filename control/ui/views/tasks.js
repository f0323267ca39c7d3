// Lists of tasks: of the cluster, of an instance, or of a worker.

import { useEffect } from "preact/hooks";
import { Action, previewInterruptions } from "../actions.js";
import { get, getPage, hasScope, write } from "../api.js";
import { formatDateTime, formatSize, formatSource, humanize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE_SIZE, Pager, Panel, Select, detail, relativeTime, renderLive, table } from "../parts.js";
import { link, setQuery, withQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, State, isOffline, toneOf } from "../states.js";
import { Containers, useContainers } from "./containers.js";
import { describeBacklog } from "./delivery.js";
import { TaskLogs } from "./logs.js";
import { Usage } from "./usage.js";

/** @import { Task, TaskChange } from "api" */
/** @import { Route } from "../route.js" */
/** @typedef {{instance?: string, node?: string, query: Route["query"]}} Scope */

const STATES = ["running", "blocked", "unhealthy", "outdated", "needs_attention", "canary", "scheduled", "pending", "fetching", "starting", "paused", "stopping", "complete", "stopped", "failed", "unknown", "lost"];
/** The entries of `STATES` that are separate filters in the API. */
const FILTERS = new Map([
  ["blocked", { blocked: true }], ["unhealthy", { health: "unhealthy" }], ["outdated", { outdated: true }],
  ["needs_attention", { unhealthy: true }], ["canary", { canary: true }],
]);
/** Few enough that the logs below the list stay in view. */
const PAGE_SIZE_WITH_LOGS = 10;

/** @param {import("../app.js").ViewProps} props */
export function Tasks({ query }) {
  const live = useTasks({ query }, PAGE_SIZE);
  return html`
    <${Heading} title="Tasks"><${SelectorBox} /><//>
    <${Usage} key=${query.where} where=${query.where} />
    ${tasksPanel(live, { query })}`;
}

/** @param {Scope & {defaultTask?: string | null}} scope Unless the URL selects tasks, the logs are those of `defaultTask`, or of the first. */
export function TasksAndLogs(scope) {
  const live = useTasks(scope, PAGE_SIZE_WITH_LOGS);
  const tasks = live.data?.items ?? [];
  const { state, version } = scope.query;
  const id = scope.query.task ?? (state || version ? null : scope.defaultTask) ?? tasks.at(0)?.task;
  const listed = tasks.find((candidate) => candidate.task === id);
  const unlistedId = live.data && !listed ? id : undefined;
  /** @type {import("../live.js").Live<Task | undefined>} */
  const unlisted = useLive(async () => (unlistedId ? get(`tasks/${encodeURIComponent(unlistedId)}`) : undefined), [unlistedId], 10000);
  const task = listed ?? unlisted.data;
  useEffect(() => {
    if (scope.query.task) document.getElementById("logs")?.scrollIntoView({ block: "center" });
  }, [scope.query.task]);
  // On a phone, the links of the versions are far below the list.
  useEffect(() => {
    if (version) document.getElementById("tasks")?.scrollIntoView({ block: "nearest" });
  }, [version]);
  return html`
    ${tasksPanel(live, scope, id)}
    ${id && html`<${ServicesAndLogs} key=${id} id=${id} task=${task} query=${scope.query} />`}
    ${id && html`<${Usage} key="usage ${scope.query.where}" instance=${scope.instance} node=${scope.node} where=${scope.query.where} />`}`;
}

/** @param {{id: string, task?: Task, query: Route["query"]}} props */
function ServicesAndLogs({ id, task, query }) {
  const containers = useContainers(task);
  const services = [...new Set(containers.data?.map(({ name }) => name))];
  return html`
    ${task && services.length > 0 && html`<${Containers} task=${task} live=${containers} />`}
    <${TaskLogs} task=${id} title=${task ? `${describe(task)}${task.canary ? " (canary)" : ""}` : id} services=${services} query=${query} />`;
}

/**
 * @param {Scope} scope
 * @param {number} limit
 * @returns {import("../live.js").Live<import("../api.js").Page<Task>>}
 */
function useTasks({ instance, node, query: { where, state, version, after } }, limit) {
  const query = { instance, node, where, version, after, limit, problems: true, ...(FILTERS.get(state ?? "") ?? { state }) };
  return useLive(() => getPage("tasks", query), [query]);
}

/** @param {Task} task */
const describe = (task) => `${task.instance} on ${task.node_name ?? task.node}`;

/**
 * @param {TaskChange} change
 * @param {string} target What the task is changing to, such as `version 2`.
 */
function describeChange({ phase, bytes, size, bytes_per_second: rate, opens }, target) {
  const progress = bytes && size ? `: ${formatSize(bytes ?? 0)} of ${formatSize(size)} at ${formatSize(rate ?? 0)}/s` : "";
  /** @type {Record<string, string>} */
  const texts = {
    downloading: `downloading ${target}${progress}`,
    preparing: `preparing ${target}`,
    prepare_failed: `cannot prepare ${target}`,
    staged: `${target} waits for the window${opens ? ` at ${formatDateTime(opens)}` : ""}`,
    due: `${target} waits for its wave`,
    after_run: `${target} waits for the current run to finish`,
    switching: `switching to ${target}`,
    rolled_back: `went back from ${target}`,
  };
  return texts[phase] ?? `${target}: ${humanize(phase)}`;
}

/**
 * Describes how a task differs from what it should run.
 * @param {Task} task
 */
function changeStatus({ version, wanted_version: wanted, change, change_failure: failure, outdated_secrets: secrets = [], reason }) {
  const isOtherVersion = Boolean(wanted) && wanted !== version;
  const target = isOtherVersion ? `version ${wanted}` : "the change";
  const text = change ? describeChange(change, target) : failure ? `${target} failed` : isOtherVersion && `should run ${target}`;
  const cause = change ? change.reason : failure !== reason && failure;
  return html`
    ${text && html`
      <div class="change">
        <${State} tone=${failure ? "bad" : "busy"}>${text}<//>
        ${cause && detail(cause)}
        ${change?.size ? html`<${Bar} counts=${{ fetching: change.bytes ?? 0, stopped: change.size - (change.bytes ?? 0) }} />` : null}
      </div>`}
    ${secrets.length > 0 && html`<div class="change"><${State} tone="warn">older value of ${secrets.join(", ")}<//></div>`}`;
}

/** @param {Task} task */
const versionCell = ({ version, source, wanted_version: wanted }) =>
  html`${version}${detail(formatSource(source))}${wanted && wanted !== version ? detail(`wants ${wanted}`) : ""}`;

/**
 * Whether a task's `reason` only repeats its `change`. It says more for a task that is down, has older secret values,
 * or whose download is stuck.
 * @param {Task} task
 */
const reasonRepeatsChange = ({ state, change, outdated_secrets: secrets }) =>
  change && ["running", "scheduled"].includes(state) && !secrets?.length && (change.phase !== "downloading" || change.bytes_per_second);

/** @param {Task} task */
function statusCell(task) {
  const { blocked, health, health_reason: healthReason, message, schedule, data_note: note } = task;
  const state = blocked ? "blocked" : task.state;
  const backlog = describeBacklog(task);
  const reason = reasonRepeatsChange(task) ? null : task.reason;
  const isUnhealthy = health === "unhealthy";
  const text = isUnhealthy || health === "healthy" ? `${state}, ${health}` : state;
  const cause = reason ?? (isUnhealthy ? healthReason : message);
  const details = [cause || humanize(task.problem?.kind ?? ""), backlog && `backlog ${backlog}`, note, schedule?.next_run ? `next run ${formatDateTime(schedule.next_run)}` : null];
  const tags = [task.canary && "canary", task.frozen && "frozen"].map((tag) => tag && html` <span class="tag">${tag}</span>`);
  return html`<${State} tone=${toneOf(task)}>${text}<//>${tags}${details.map(detail)}`;
}

/**
 * @param {ReturnType<typeof useTasks>} live
 * @param {Scope} scope
 * @param {string} [selectedTask] The task whose logs are open.
 */
function tasksPanel(live, { instance, node, query }, selectedTask) {
  const options = [["", "any"], ...STATES.map((state) => [state, humanize(state)])];
  const filters = html`
    ${query.version && html`
      <${Select} label="Version" value=${query.version} options=${[["", "any"], [query.version, query.version]]} onChange=${() => setQuery({ version: "", task: "" })} />`}
    <${Select} label="State" value=${query.state ?? ""} options=${options} onChange=${(/** @type {string} */ state) => setQuery({ state, task: "" })} />`;
  const logsLink = (/** @type {Task} */ task) =>
    instance || node ? withQuery({ task: task.task, service: "", after: query.after }) : link("nodes", task.node, { task: task.task });
  const empty = query.state || query.version || query.where ? "No task matches." : "No tasks.";
  return html`
    <${Panel} title=${instance || node ? "Tasks" : "By instance and worker"} id="tasks" tools=${filters}>
      ${renderLive(live, ({ items, next }) => html`
        ${table(items, { key: (task) => task.task, empty }, [
          !instance && ["Instance", (task) => html`<a href=${link("instances", task.instance)}>${task.instance}</a>`],
          !node && ["Worker", (task) => html`<a href=${link("nodes", task.node)}>${task.node_name ?? task.node}</a>`],
          ["State", (task) => html`${statusCell(task)}${changeStatus(task)}`],
          ["Since", (task) => relativeTime(task.blocked?.since ?? task.since), "wide"],
          ["Version", versionCell, "number wide"],
          ["Restarts", (task) => task.restarts, "number wide"],
          [hasScope("operate") ? "Actions" : "Output", (task) => html`
            <div class="tools">
              <a class="button" href=${logsLink(task)} aria-current=${task.task === selectedTask ? "true" : null}>Logs</a>
              <${Action} label="Restart" destructive title="Restart ${describe(task)}?" run=${() => restart(task)}
                preview=${() => previewInterruptions(`tasks/${encodeURIComponent(task.task)}`)}>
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
