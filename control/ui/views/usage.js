// The CPU and memory usage of tasks. It is never polled, because each measurement costs traffic on the workers' lines.

import { useState } from "preact/hooks";
import { asApiError, getFromWorkers } from "../api.js";
import { formatCount, formatNames, formatSize, formatTime, toSentence } from "../format.js";
import { html } from "../html.js";
import { Note, Panel, Select, detail, renderMessage, table } from "../parts.js";
import { link } from "../route.js";

/** @import { TaskUsage, UsageReport } from "api" */
/** @typedef {{instance?: string, node?: string, where?: string}} Scope */

const MAX_LISTED_TASKS = 20;
const ORDERS = [["cpu", "CPU"], ["memory", "memory"], ["restarts", "restarts"]];

/** @param {number} cpus */
const formatPercent = (cpus) => `${(cpus * 100).toFixed(cpus < 0.1 ? 1 : 0)}%`;

/** @type {(used: number | null | undefined, limit: number | null | undefined, format: (value: number) => string) => import("../html.js").Content} */
const usageCell = (used, limit, format) =>
  (typeof used === "number" ? html`${format(used)}${detail(limit ? `of ${format(limit)}` : "")}` : html`<span class="muted">–</span>`);

/** @param {Scope} scope */
export function Usage({ instance, node, where }) {
  const [{ sort, busy, report, time, error }, setState] =
    useState(/** @type {{sort: string, busy?: boolean, report?: UsageReport, time?: number, error?: string}} */ ({ sort: "cpu" }));
  const measure = async (/** @type {string} */ sort) => {
    setState({ sort, busy: true, report, time });
    const result = await getFromWorkers("usage/tasks", { instance, node, where, sort, limit: MAX_LISTED_TASKS })
      .then((report) => ({ report, time: Date.now() }), (caught) => ({ error: asApiError(caught).message }));
    // The order may have been changed during the measurement.
    setState((current) => (current.sort === sort ? { sort, ...result } : current));
  };
  const tools = html`
    ${report && html`<${Select} label="Sort by" value=${sort} options=${ORDERS} onChange=${measure} />`}
    <button disabled=${busy} onClick=${() => measure(sort)}>${busy ? "Measuring…" : "Measure"}</button>`;
  return html`
    <${Panel} title=${time ? `Usage at ${formatTime(time)}` : "Usage"} id="usage" tools=${tools}>
      ${error && html`<p class="note error" role="alert">${renderMessage(toSentence(error))}</p>`}
      ${report ? usageTable(report, { instance, node })
      : !error && html`<${Note}>Ask ${node ? "the worker" : "the workers"} how much CPU and memory each task uses.<//>`}
    <//>`;
}

/**
 * @param {UsageReport} report
 * @param {Scope} scope
 */
function usageTable({ tasks, total, unanswered }, { instance, node }) {
  const taskName = (/** @type {TaskUsage} */ task) => (node ? task.instance : instance ? task.node_name : `${task.instance} on ${task.node_name}`);
  return html`
    ${table(tasks, { key: (task) => task.task, empty: "No tasks." }, [
      [instance ? "Worker" : "Task", (task) => html`
        <a href=${link("nodes", task.node, { task: task.task })}>${taskName(task)}</a>${detail(task.error ?? (task.state === "running" ? "" : task.state))}`],
      ["CPU", (task) => usageCell(task.cpu, task.cpu_limit, formatPercent), "number"],
      ["Memory", (task) => usageCell(task.memory_bytes, task.memory_limit_bytes, formatSize), "number"],
      ["Restarts", (task) => task.restarts, "number"],
      ["PID", (task) => usageCell(task.pid, null, String), "number wide"],
    ])}
    ${tasks.length > 0 && html`
      <${Note}>
        100% is one CPU.${total > tasks.length && ` These are the top ${tasks.length} of ${formatCount(total, "task")}.`}
        ${unanswered.length > 0 && ` Not measured: ${formatNames(unanswered.map((worker) => `${worker.node_name} (${worker.cause})`))}.`}
      <//>`}`;
}
