// The view of one node: its machine, tasks, logs, data and actions.

import { Action, previewInterruptions } from "../actions.js";
import { ApiError, get, getLines, getPage, hasScope, isSiteLimited, write } from "../api.js";
import { formatCount, formatSize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, Panel, definitionList, detail, relativeTime, renderLive, renderMessage, table } from "../parts.js";
import { link } from "../route.js";
import { Meter, isOffline } from "../states.js";
import { RecentEvents } from "./events.js";
import { Exec } from "./exec.js";
import { Labels } from "./labels.js";
import { loadMeter, nodeNote, nodeState } from "./nodes.js";
import { OwnProblems } from "./problems.js";
import { TasksAndLogs } from "./tasks.js";

/** @import { DataFolder, DataLine, Node, Status } from "api" */

/** Longer than the default, because the worker walks its data directories to measure their size. */
const DATA_POLL_INTERVAL_MS = 10000;

/**
 * @param {string} name
 * @returns {Promise<Node>}
 */
async function loadNode(name) {
  const node = await get(`nodes/${encodeURIComponent(name)}`);
  // Only the list route includes the machine summary and the worst problem.
  return (await getPage("nodes", { where: `id=${node.id}`, machines: true, problems: true })).items[0] ?? node;
}

/** @param {import("../app.js").ViewProps} props */
export function NodeView({ name, query }) {
  const live = useLive(() => loadNode(name), [name]);
  const node = live.data;
  const isWorker = node?.roles.includes("worker");
  const state = node && html`<span id="state" class=${live.stale ? "stale" : ""}>${nodeState(node)}${node.state === "stopped" && " (drained)"}</span>`;
  return html`
    <${Heading} title=${node?.name ?? name} parent=${["Nodes", link("nodes")]} badge=${state}>
      ${node && isWorker && html`<${Actions} node=${node} />`}
    <//>
    ${renderLive(live, (node) => html`
      ${node.stranded?.map(({ instance, reason }) => html`<p class="banner warn">${instance} lacks a worker without this one: ${renderMessage(reason)}</p>`)}
      ${node.machine && html`
        <div class="totals">
          <section class="panel total"><h2>Load on ${formatCount(node.machine.cpus, "CPU")}</h2>${loadMeter(node)}</section>
          <section class="panel total"><h2>Memory used</h2><${Meter} used=${node.machine.memory_used} /></section>
          <section class="panel total"><h2>Disk used</h2><${Meter} used=${node.machine.disk_used} /></section>
        </div>`}
      <div class="columns">
        <div>
          <${OwnProblems} where="id=${node.id}" select=${(/** @type {Status} */ status) => problemsOf(status, node)} />
          ${isWorker && html`
            <${TasksAndLogs} node=${node.id} query=${query} />
            ${hasScope("admin") && html`<${Exec} node=${node} />`}`}
          ${!isWorker && html`<${Panel} title="Details">${details(node)}<//>`}
        </div>
        <div>
          ${isWorker && html`<${Panel} title="Details">${details(node)}<//>`}
          <${Labels} node=${node} />
          ${isWorker && html`<${DataDirs} node=${node} />`}
          <${RecentEvents} where="id=${node.id}" />
        </div>
      </div>`)}`;
}

/**
 * @param {Status} status Limited to the node, but for the problems of the whole cluster.
 * @param {Node} node
 */
function problemsOf({ problems }, { id, name, roles }) {
  if (!roles.includes("worker")) return problems.filter((problem) => problem.subject === "control_node" && problem.name === name);
  return problems.filter((problem) => problem.node === id || ["worker", "instance", "service"].includes(problem.subject));
}

/** @param {Node} node */
const details = (node) => definitionList([
  ["Note", nodeNote(node)],
  ["State since", relativeTime(node.since)],
  ["Role", node.roles.join(", ")],
  ["Other role", node.other_role && html`<a href=${link("nodes", node.other_role.id)}>${node.other_role.role}</a>`],
  ["System", node.machine?.system],
  ["Address", node.address && `${node.address}${node.transport ? ` (${node.transport})` : ""}`],
  ["Owner", isSiteLimited() ? node.owner_name : node.owner && html`<a href=${link("nodes", node.owner)}>${node.owner_name ?? node.owner}</a>`],
  ["Round trip", typeof node.rtt_ms === "number" && `${node.rtt_ms.toFixed(1)} ms`],
  ["Runtimes", node.runtimes.join(", ")],
  ["Version", `${node.version}${node.build ? ` (${node.build})` : ""}`],
  ["Id", html`<code>${node.id}</code> · #${node.short_id}`],
]);

/** @param {{node: Node}} props */
function Actions({ node: { id, name, wanted, tasks, state: currentState } }) {
  const offlineWarning = isOffline(currentState) ? `${name} is offline: the drain takes effect when it reconnects.` : "";
  /** @type {(state: string, done: string) => (fields: Record<string, string>) => Promise<string>} */
  const setState = (state, message) => async ({ seconds }) => {
    await write("PATCH", `nodes/${id}`, { state, deadline_ms: seconds ? Number(seconds) * 1000 : undefined });
    return message;
  };
  return html`
    ${wanted !== "ready" && html`
      <${Action} label="Make ready" title="Make ${name} ready?" run=${setState("ready", `${name} accepts tasks again.`)}>
        <p>The worker will accept tasks again.</p>
      <//>`}
    ${wanted === "ready" && html`
      <${Action} label="Standby" title="Put ${name} on standby?" run=${setState("standby", `${name} gets no new tasks.`)}>
        <p>Its tasks keep running, and it gets no new ones.</p>
      <//>`}
    ${wanted !== "drained" && html`
      <${Action} label="Drain" destructive title="Drain ${name}?" preview=${() => previewInterruptions(`nodes/${id}`)}
        run=${setState("drained", `Requested the drain of ${name}. ${offlineWarning}`)}>
        <p>This stops ${formatCount(tasks, "task")}. Those that can run elsewhere move to other workers.</p>
        ${offlineWarning && html`<p class="error">${offlineWarning}</p>`}
        <label>Seconds until SIGKILL <input name="seconds" type="number" min="1" max="86400" placeholder="default" /></label>
      <//>`}`;
}

/**
 * @param {string} id
 * @returns {Promise<DataFolder[]>}
 */
async function loadData(id) {
  /** @type {DataLine[]} */
  const [line] = await getLines("data", { where: `id=${id}`, timeout: "5s", consistency: null });
  if (!line?.data) throw new ApiError(line?.error?.detail ?? "the worker does not respond", 503);
  return line.data;
}

/** @param {{node: Node}} props */
function DataDirs({ node }) {
  const isDisconnected = isOffline(node.state);
  const live = useLive(async () => (isDisconnected ? [] : loadData(node.id)), [node.id, node.state, node.tasks], DATA_POLL_INTERVAL_MS);
  return html`
    <${Panel} title="Data" id="data">
      ${isDisconnected ? html`<${Note}>Unknown while the worker is not connected.<//>` : renderLive(live, (dirs) =>
        table(dirs, { key: (dir) => dir.path, empty: "No app has data here." }, [
          ["Instance", (dir) => html`<span title=${dir.path}>${dir.instance}</span>${detail(dir.copy ? "set aside" : "")}`],
          ["Policy", (dir) => dir.policy],
          ["Size", (dir) => formatSize(dir.size), "number"],
          ["Last used", (dir) => (dir.in_use ? "in use" : relativeTime(dir.last_used))],
        ]))}
    <//>`;
}
