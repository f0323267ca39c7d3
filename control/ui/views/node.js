// One node: its machine, tasks, logs and data, and what can be done with it.

import { Action } from "../actions.js";
import { ApiError, get, getLines, getPage, isLimited, may, write } from "../api.js";
import { count, size } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, Panel, chips, detail, facts, loaded, prose, table, when } from "../parts.js";
import { link } from "../route.js";
import { Meter, State, isOffline } from "../states.js";
import { RecentEvents } from "./events.js";
import { Exec } from "./exec.js";
import { loadMeter, nodeRemark } from "./nodes.js";
import { TasksAndLogs } from "./tasks.js";

/** @import { DataFolder, DataLine, Node } from "api" */

/** The worker walks its folders to measure them. */
const DATA_INTERVAL = 10000;

/**
 * @param {string} name
 * @returns {Promise<Node>}
 */
async function loadNode(name) {
  const node = await get(`nodes/${encodeURIComponent(name)}`);
  // Only the list reports the machine.
  return (await getPage("nodes", { where: `id=${node.id}`, machines: true })).items[0] ?? node;
}

/** @param {import("../app.js").ViewProps} props */
export function NodeView({ name, query }) {
  const live = useLive(() => loadNode(name), [name]);
  const node = live.data;
  const isWorker = node?.roles.includes("worker");
  const state = node && html`<span id="state" class=${live.stale ? "stale" : ""}><${State} state=${node.state} />${node.state === "stopped" && " (drained)"}</span>`;
  return html`
    <${Heading} title=${node?.name ?? name} parent=${["Nodes", link("nodes")]} beside=${state}>
      ${node && isWorker && html`<${Actions} node=${node} />`}
    <//>
    ${loaded(live, (node) => html`
      ${node.stranded?.map(({ instance, reason }) => html`<p class="banner warn">${instance} lacks a worker without this one: ${prose(reason)}</p>`)}
      ${node.machine && html`
        <div class="totals">
          <section class="panel total"><h2>Load on ${count(node.machine.cpus, "CPU")}</h2>${loadMeter(node)}</section>
          <section class="panel total"><h2>Memory used</h2><${Meter} used=${node.machine.memory_used} /></section>
          <section class="panel total"><h2>Disk used</h2><${Meter} used=${node.machine.disk_used} /></section>
        </div>`}
      <div class="columns">
        <div>
          ${isWorker && html`
            <${TasksAndLogs} node=${node.id} query=${query} />
            ${may("admin") && html`<${Exec} node=${node} />`}`}
          ${!isWorker && html`<${Panel} title="Details">${details(node)}<//>`}
        </div>
        <div>
          ${isWorker && html`<${Panel} title="Details">${details(node)}<//><${Data} node=${node} />`}
          <${RecentEvents} where="id=${node.id}" />
        </div>
      </div>`)}`;
}

/** @param {Node} node */
const details = (node) => facts([
  ["Note", nodeRemark(node)],
  ["State since", when(node.since)],
  ["Labels", chips(node.labels)],
  ["Role", node.roles.join(", ")],
  ["Other role", node.other_role && html`<a href=${link("nodes", node.other_role.id)}>${node.other_role.role}</a>`],
  ["System", node.machine?.system],
  ["Address", node.address && `${node.address}${node.transport ? ` (${node.transport})` : ""}`],
  ["Owner", isLimited() ? node.owner_name : node.owner && html`<a href=${link("nodes", node.owner)}>${node.owner_name ?? node.owner}</a>`],
  ["Round trip", typeof node.rtt_ms === "number" && `${node.rtt_ms.toFixed(1)} ms`],
  ["Runtimes", node.runtimes.join(", ")],
  ["Version", `${node.version}${node.build ? ` (${node.build})` : ""}`],
  ["Id", html`<code>${node.id}</code> · #${node.short_id}`],
]);

/** @param {{node: Node}} props */
function Actions({ node: { id, name, wanted, tasks, state: now } }) {
  const waits = isOffline(now) ? `${name} is offline: the drain waits until it is back.` : "";
  /** @type {(state: string, done: string) => (fields: Record<string, string>) => Promise<string>} */
  const set = (state, done) => async ({ seconds }) => {
    await write("PATCH", `nodes/${id}`, { state, deadline_ms: seconds ? Number(seconds) * 1000 : undefined });
    return done;
  };
  return html`
    ${wanted !== "ready" && html`
      <${Action} label="Make ready" title="Make ${name} ready?" run=${set("ready", `${name} may take tasks again.`)}>
        <p>It takes tasks again.</p>
      <//>`}
    ${wanted === "ready" && html`
      <${Action} label="Standby" title="Put ${name} on standby?" run=${set("standby", `${name} gets no new tasks.`)}>
        <p>Its tasks keep running, and it gets no new ones.</p>
      <//>`}
    ${wanted !== "drained" && html`
      <${Action} label="Drain" harmful title="Drain ${name}?" run=${set("drained", `Requested the drain of ${name}. ${waits}`)}>
        <p>This stops ${count(tasks, "task")}. Those that can run elsewhere move to other workers.</p>
        ${waits && html`<p class="error">${waits}</p>`}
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
  if (!line?.data) throw new ApiError(line?.error?.detail ?? "the worker does not answer", 503);
  return line.data;
}

/** @param {{node: Node}} props */
function Data({ node }) {
  const isAway = isOffline(node.state);
  const live = useLive(async () => (isAway ? [] : loadData(node.id)), [node.id, node.state, node.tasks], DATA_INTERVAL);
  return html`
    <${Panel} title="Data" id="data">
      ${isAway ? html`<${Note}>Unknown while the worker is not connected.<//>` : loaded(live, (folders) =>
        table(folders, { key: (folder) => folder.path, empty: "No app has data here." }, [
          ["Instance", (folder) => html`<span title=${folder.path}>${folder.instance}</span>${detail(folder.copy ? "set aside" : "")}`],
          ["Policy", (folder) => folder.policy],
          ["Size", (folder) => size(folder.size), "number"],
          ["Last used", (folder) => (folder.in_use ? "in use" : when(folder.last_used))],
        ]))}
    <//>`;
}
