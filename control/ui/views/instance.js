// The view of one instance: its rollout, tasks and logs.

import { Action } from "../actions.js";
import { get, isSiteLimited } from "../api.js";
import { formatCount, formatExactDuration, formatSource, humanize, toSentence } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Panel, definitionList, detail, relativeTime, renderLive, table } from "../parts.js";
import { link, withTasks } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, Legend, State, tallyOf, total } from "../states.js";
import { Delivery } from "./delivery.js";
import { StoppedInstanceLogs } from "./logs.js";
import { UnplacedTasks, describePlacement, describeReservation } from "./placement.js";
import { RollBack, Upgrade, getInstance, postToInstance } from "./plans.js";
import { OwnProblems, problemsOfInstance } from "./problems.js";
import { FailedChanges, OutdatedSecrets, RolloutProgress, currentRollouts } from "./rollout.js";
import { TasksAndLogs } from "./tasks.js";

/** @import { AppDetails, Instance, RolloutOptions, Status, Summary, Window } from "api" */

/** Shorter than the default, because a rollout's waves can be brief. */
const POLL_INTERVAL_MS = 1000;

/**
 * @param {string} name
 * @param {string} [where]
 * @returns {Promise<{instance: Instance, versions: Summary, canaryTask?: string}>}
 */
async function loadInstance(name, where) {
  const [instance, versions] = await Promise.all([
    getInstance(name),
    get("summary/tasks", { instance: name, where, by: "version", states: true, problems: true }),
  ]);
  const hasCanary = currentRollouts(instance).some(({ canary, state }) => canary && state !== "complete");
  const [canary] = hasCanary ? await get("tasks", { instance: name, where, canary: true, limit: 1 }) : [];
  return { instance, versions, canaryTask: canary?.task };
}

/** @param {import("../app.js").ViewProps} props */
export function InstanceView({ name, query }) {
  const live = useLive(() => loadInstance(name, query.where), [name, query.where], POLL_INTERVAL_MS);
  const instance = live.data?.instance;
  /** @type {import("../live.js").Live<AppDetails | undefined>} */
  const app = useLive(async () => (instance && !isSiteLimited() ? get(`apps/${encodeURIComponent(instance.app)}`) : undefined), [instance?.app], 10000);
  const stateBadge = instance && instance.wanted !== "running" && html`<${State} tone="idle">${instance.wanted}<//>`;
  return html`
    <${Heading} title=${name} parent=${["Instances", link("instances", "", { where: query.where })]} badge=${stateBadge}>
      <${SelectorBox} />
      ${instance && instance.wanted !== "stopped" && !isSiteLimited() && html`<${Actions} instance=${instance} app=${app.data} />`}
    <//>
    ${renderLive(live, ({ instance, versions, canaryTask }) => html`
      <div class="columns">
        <div>
          <${OwnProblems} where=${query.where} select=${(/** @type {Status} */ status) => problemsOfInstance(status, name)} />
          <${UnplacedTasks} instance=${instance} />
          ${currentRollouts(instance).map((rollout) => html`<${RolloutProgress} name=${name} rollout=${rollout} canaryTask=${canaryTask} />`)}
          ${instance.wanted !== "stopped" && html`<${FailedChanges} instance=${instance} /><${OutdatedSecrets} secrets=${instance.outdated_secrets} />`}
          ${instance.delivery && html`<${Delivery} delivery=${instance.delivery} />`}
          ${instance.wanted === "stopped" && !versions.total ? html`<${StoppedInstanceLogs} instance=${instance} query=${query} />`
          : html`<${TasksAndLogs} instance=${name} query=${query} defaultTask=${failedTask(instance) ?? canaryTask} />`}
        </div>
        <div>
          <${Panel} title="Versions" id="versions">${versionTable(instance, versions, app.data)}<//>
          ${(instance.specifications?.length ?? 0) > 1 && html`<${Panel} title="Specifications" id="specifications">${specificationTable(instance)}<//>`}
          <${Panel} title="Details">${details(instance)}<//>
        </div>
      </div>`)}`;
}

/** @param {Instance} instance */
const failedTask = (instance) => currentRollouts(instance).find((rollout) => rollout.state === "failed" || rollout.undoes)?.failed_task;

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
    ["Source", (version) => formatSource(deployed.get(version)?.source)],
    ["Deployed", (version) => relativeTime(deployed.get(version)?.installed)],
    ["Tasks", (version) => {
      const tally = tallyOf(tasks, version);
      const href = (/** @type {string} */ state) => withTasks({ state, version });
      return total(tally.counts) ? html`<${Bar} ...${tally} /><${Legend} ...${tally} href=${href} />` : html`<span class="muted">none</span>`;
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
    ["Runs on", (spec) => html`${describePlacement(spec)} ${spec.where && html`where <code>${spec.where}</code>`}${argumentChips(spec.args)}`],
  ]);

/** @param {RolloutOptions} options */
const describeOptions = ({ batch, canary, max_failures: maxFailures, deadline_ms: deadline, min_ready_ms: minReady, auto_rollback: autoRollback }) => [
  batch && `${batch} per wave`,
  canary && `canary ${canary}`,
  maxFailures && `tolerates ${formatCount(maxFailures, "failure")}`,
  deadline && `deadline ${formatExactDuration(deadline)}`,
  typeof minReady === "number" && `healthy after ${minReady ? formatExactDuration(minReady) : "0 s"}`,
  autoRollback && "automatic rollback",
].filter(Boolean).join(" · ");

/** @param {Window} window */
const describeWindow = ({ cron, length_ms: length, time_zone: zone }) =>
  html`<code>${cron}</code> for ${formatExactDuration(length)} (${zone === "local" ? "each worker's time zone" : (zone ?? "UTC")})`;

/** @param {Instance} instance */
const details = (instance) => definitionList([
  ["Flow", `${instance.app}/${instance.flow}`],
  ["Runs on", describePlacement(instance)],
  ["Reserves", describeReservation(instance)],
  ["Where", instance.where && html`<a href=${link("nodes", "", { where: instance.where })}><code>${instance.where}</code></a>`],
  ["Runtime", instance.runtime],
  ["When lost", instance.when_lost],
  ["Rollouts", instance.rollout_options && describeOptions(instance.rollout_options)],
  ["Window", instance.window && describeWindow(instance.window)],
  ["Freeze", instance.freeze && html`<code>${instance.freeze}</code>, until the next change`],
  ["Catch-up", instance.halted && `halted: ${instance.halted}`],
  ["Data", instance.data],
  ["Started", relativeTime(instance.started)],
  ["Arguments", argumentChips(instance.args)],
  ["Skipped", instance.skipped?.length ? instance.skipped.map((group) => html`
    <div>${formatCount(group.count, "worker")}: ${humanize(group.reason)}${detail(group.nodes.join(", ") + (group.count > group.nodes.length ? ", …" : ""))}</div>`) : null],
]);

/** @param {{instance: Instance, app?: AppDetails}} props */
function Actions({ instance, app }) {
  const { instance: name, wanted } = instance;
  const post = (/** @type {string} */ verb) => postToInstance(name, verb);
  return html`
    <${Upgrade} instance=${instance} app=${app} />
    ${instance.rollback && html`<${RollBack} name=${name} />`}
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
