// The view of one instance: its rollout, tasks and logs.

import { Action } from "../actions.js";
import { ApiError, get, isSiteLimited, write } from "../api.js";
import { formatCount, formatNumber, formatSize, humanize, toSentence } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Panel, definitionList, detail, relativeTime, renderLive, renderMessage, table } from "../parts.js";
import { link, withQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, Legend, State, total } from "../states.js";
import { TasksAndLogs } from "./tasks.js";

/** @import { AppDetails, Instance, Rollout, Summary } from "api" */
/** @import { Counts } from "../states.js" */

/** Shorter than the default, because a rollout's waves can be brief. */
const POLL_INTERVAL_MS = 1000;

/**
 * @param {string} name
 * @param {string} [where]
 * @returns {Promise<{instance: Instance, versions: Summary}>}
 */
async function loadInstance(name, where) {
  const [[instance], versions] = await Promise.all([
    get("instances", { instance: name, brief: true }),
    get("summary/tasks", { instance: name, where, by: "version", states: true }),
  ]);
  if (!instance) throw new ApiError(`there is no instance '${name}'`, 404);
  return { instance, versions };
}

/** @param {import("../app.js").ViewProps} props */
export function InstanceView({ name, query }) {
  const live = useLive(() => loadInstance(name, query.where), [name, query.where], POLL_INTERVAL_MS);
  const instance = live.data?.instance;
  /** @type {import("../live.js").Live<AppDetails | undefined>} */
  const app = useLive(async () => (instance && !isSiteLimited() ? get(`apps/${encodeURIComponent(instance.app)}`) : undefined), [instance?.app], 10000);
  const stateBadge = instance && instance.wanted !== "running" && html`<${State} state=${instance.wanted} />`;
  return html`
    <${Heading} title=${name} parent=${["Instances", link("instances", "", { where: query.where })]} badge=${stateBadge}>
      <${SelectorBox} />
      ${instance && instance.wanted !== "stopped" && !isSiteLimited() && html`<${Actions} instance=${instance} app=${app.data} />`}
    <//>
    ${renderLive(live, ({ instance, versions }) => html`
      ${instance.pending > 0 && html`<p class="banner warn">${formatCount(instance.pending, "task")} without a worker: ${renderMessage(instance.reason ?? "")}</p>`}
      <div class="columns">
        <div>
          ${instance.upgrade && instance.wanted !== "stopped" && html`<${RolloutProgress} rollout=${instance.upgrade} />`}
          <${TasksAndLogs} instance=${name} query=${query} />
        </div>
        <div>
          <${Panel} title="Versions" id="versions">${versionTable(instance, versions, app.data)}<//>
          ${(instance.specifications?.length ?? 0) > 1 && html`<${Panel} title="Specifications" id="specifications">${specificationTable(instance)}<//>`}
          <${Panel} title="Details">${details(instance)}<//>
        </div>
      </div>`)}`;
}

/** @param {{rollout: Rollout}} props */
function RolloutProgress({ rollout: { to, state, wave, tasks, ready, away, failures, reason, waits, specification, undoes } }) {
  const remaining = Math.max(0, tasks - ready - away - failures);
  const parts = [specification && `specification ${specification}`, state !== "complete" && `wave ${wave}`, failures && `${formatNumber(failures)} failed`, away && `${formatNumber(away)} on offline workers`];
  return html`
    <${Panel} title="Rollout of version ${to}" id="rollout"
      tools=${html`<${State} state=${state} tone=${state === "running" ? "busy" : undefined} />`}>
      <div class="total">
        <p class="figure"><strong>${formatNumber(ready)}</strong> of ${[`${formatNumber(tasks)} ready`, ...parts].filter(Boolean).join(" · ")}</p>
        <${Bar} counts=${{ ready, stopped: remaining, unknown: away, failed: failures }} />
        ${undoes && html`<p>This undoes the failed rollout of version ${undoes.to}. ${undoes.reason && renderMessage(toSentence(undoes.reason))}</p>`}
        ${[reason, waits].map((text) => text && html`<p>${renderMessage(toSentence(text))}</p>`)}
      </div>
    <//>`;
}

/**
 * Lists the versions that tasks run, and the newest deployed versions.
 * @param {Instance} instance
 * @param {Summary} tasks
 * @param {AppDetails} [app]
 */
function versionTable(instance, tasks, app) {
  const deployed = new Map(app?.versions.map((entry) => [entry.version, entry]));
  const newest = [...deployed.keys()].sort((a, b) => b - a).slice(0, 3);
  const numbers = [...new Set([instance.version, ...Object.keys(tasks.counts).map(Number), ...newest])].sort((a, b) => b - a);
  return table(numbers, { key: (version) => version, empty: "" }, [
    ["Version", (version) => html`${version}${detail(humanize(deployed.get(version)?.warning ?? ""))}`],
    ["Deployed", (version) => relativeTime(deployed.get(version)?.installed)],
    ["Tasks", (version) => {
      /** @type {Counts} */
      const counts = tasks.states?.[version] ?? {};
      const href = (/** @type {string} */ state) => withQuery({ state, task: "" });
      return total(counts) ? html`<${Bar} counts=${counts} /><${Legend} counts=${counts} href=${href} />` : html`<span class="muted">none</span>`;
    }, "counts"],
  ]);
}

/** @param {Record<string, unknown>} args */
const argumentChips = (args) => Object.keys(args).length > 0 && html`
  <span class="chips">${Object.entries(args).map(([name, value]) => html`<code>${name}=${JSON.stringify(value)}</code>`)}</span>`;

/** @param {Instance} instance */
const specificationTable = ({ specifications = [], specification: current }) =>
  table(specifications.toReversed(), { key: (spec) => spec.number, empty: "" }, [
    ["Number", (spec) => html`${spec.number} ${spec.number === current && html`<span class="tag">current</span>`}`],
    ["Version", (spec) => spec.version],
    ["Runs on", (spec) => html`${spec.on} ${spec.where && html`<code>${spec.where}</code>`}${argumentChips(spec.args)}`],
  ]);

/** @param {Instance} instance */
const details = (instance) => definitionList([
  ["Flow", `${instance.app}/${instance.flow}`],
  ["Runs on", instance.on],
  ["Where", instance.where && html`<a href=${link("nodes", "", { where: instance.where })}><code>${instance.where}</code></a>`],
  ["Runtime", instance.runtime],
  ["When lost", instance.when_lost],
  ["Data", instance.data],
  ["Started", relativeTime(instance.started)],
  ["Arguments", argumentChips(instance.args)],
  ["Skipped", instance.skipped?.length ? instance.skipped.map((group) => html`
    <div>${formatNumber(group.count)} ${humanize(group.reason)}${detail(group.nodes.join(", ") + (group.count > group.nodes.length ? ", …" : ""))}</div>`) : null],
]);

/** @param {{instance: Instance, app?: AppDetails}} props */
function Actions({ instance: { instance: name, version, previous_version: previous, previous_specification: previousSpec, upgrade, wanted }, app }) {
  /** @type {(verb: string, body?: object) => Promise<Instance & {data_warning?: string}>} */
  const post = (verb, body = {}) => write("POST", `instances/${encodeURIComponent(name)}/${verb}`, body);
  /** @type {(verb: string, body?: object) => Promise<string>} */
  const startRollout = async (verb, body) => {
    const result = await post(verb, body);
    return `Started the ${verb} of ${name} to version ${result.upgrade?.to ?? result.version}.`;
  };
  const isUnfinished = upgrade && upgrade.state !== "complete";
  const newerVersions = (app?.versions ?? []).filter((entry) => entry.version > version).sort((a, b) => b.version - a.version);
  return html`
    ${newerVersions.length > 0 && html`
      <${Action} label="Upgrade" title="Upgrade ${name}?"
        run=${(/** @type {Record<string, string>} */ { to, batch }) => startRollout("upgrade", { to: Number(to), batch: batch || undefined })}>
        <p>Tasks restart in waves. The rollout stops at the first failure.</p>
        <label>Version <select name="to">
          ${newerVersions.map((entry) => html`<option value=${entry.version}>${entry.version} (${entry.warning ? humanize(entry.warning) : formatSize(entry.size)})</option>`)}
        </select></label>
        <label>Tasks per wave <input name="batch" placeholder="10%" /></label>
      <//>`}
    ${(isUnfinished || previous || previousSpec) && html`
      <${Action} label="Roll back" destructive title="Roll back ${name}?" run=${() => startRollout("rollback")}>
        <p>Tasks return to what they ran before the ${isUnfinished ? "unfinished" : "last"} rollout${!isUnfinished && previous && ` (version ${previous})`}, in waves.</p>
      <//>`}
    ${wanted === "paused" ? html`
      <${Action} label="Resume" title="Resume ${name}?" run=${() => post("resume").then(() => `Resuming ${name}.`)}><p>All its tasks continue.</p><//>`
    : html`
      <${Action} label="Pause" destructive title="Pause ${name}?" run=${() => post("pause").then(() => `Pausing ${name}.`)}>
        <p>All its tasks, on all workers, are suspended until you resume it.</p>
      <//>`}
    <${Action} label="Stop" destructive title="Stop ${name}?"
      run=${() => post("stop").then((stopped) => `Stopping ${name}. ${stopped.data_warning ? toSentence(stopped.data_warning) : ""}`)}>
      <p>This stops all its tasks, on all workers. To start it again, use <code>longshore flow start</code>.</p>
    <//>`;
}
