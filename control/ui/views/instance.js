// One instance: its rollout, tasks and logs.

import { Action } from "../actions.js";
import { ApiError, get, isLimited, write } from "../api.js";
import { count, number, sentence, size, words } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Panel, detail, facts, loaded, prose, table, when } from "../parts.js";
import { link, withQuery } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, Legend, State, total } from "../states.js";
import { TasksAndLogs } from "./tasks.js";

/** @import { AppDetails, Instance, Rollout, Summary } from "api" */
/** @import { Counts } from "../states.js" */

/** Waves can be short. */
const INTERVAL = 1000;

/**
 * @param {string} name
 * @param {string} [where]
 * @returns {Promise<{instance: Instance, versions: Summary}>}
 */
async function load(name, where) {
  const [[instance], versions] = await Promise.all([
    get("instances", { instance: name, brief: true }),
    get("summary/tasks", { instance: name, where, by: "version", states: true }),
  ]);
  if (!instance) throw new ApiError(`there is no instance '${name}'`, 404);
  return { instance, versions };
}

/** @param {import("../app.js").ViewProps} props */
export function InstanceView({ name, query }) {
  const live = useLive(() => load(name, query.where), [name, query.where], INTERVAL);
  const instance = live.data?.instance;
  /** @type {import("../live.js").Live<AppDetails | undefined>} */
  const app = useLive(async () => (instance && !isLimited() ? get(`apps/${encodeURIComponent(instance.app)}`) : undefined), [instance?.app], 10000);
  const wanted = instance && instance.wanted !== "running" && html`<${State} state=${instance.wanted} />`;
  return html`
    <${Heading} title=${name} parent=${["Instances", link("instances", "", { where: query.where })]} beside=${wanted}>
      <${SelectorBox} />
      ${instance && instance.wanted !== "stopped" && !isLimited() && html`<${Actions} instance=${instance} app=${app.data} />`}
    <//>
    ${loaded(live, ({ instance, versions }) => html`
      ${instance.pending > 0 && html`<p class="banner warn">${count(instance.pending, "task")} without a worker: ${prose(instance.reason ?? "")}</p>`}
      <div class="columns">
        <div>
          ${instance.upgrade && instance.wanted !== "stopped" && html`<${Progress} rollout=${instance.upgrade} />`}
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
function Progress({ rollout: { to, state, wave, tasks, ready, away, failures, reason, waits, specification, undoes } }) {
  const rest = Math.max(0, tasks - ready - away - failures);
  const parts = [specification && `specification ${specification}`, state !== "complete" && `wave ${wave}`, failures && `${number(failures)} failed`, away && `${number(away)} on offline workers`];
  return html`
    <${Panel} title="Rollout of version ${to}" id="rollout"
      tools=${html`<${State} state=${state} tone=${state === "running" ? "busy" : undefined} />`}>
      <div class="total">
        <p class="figure"><strong>${number(ready)}</strong> of ${[`${number(tasks)} ready`, ...parts].filter(Boolean).join(" · ")}</p>
        <${Bar} counts=${{ ready, stopped: rest, unknown: away, failed: failures }} />
        ${undoes && html`<p>This undoes the failed rollout of version ${undoes.to}. ${undoes.reason && prose(sentence(undoes.reason))}</p>`}
        ${[reason, waits].map((text) => text && html`<p>${prose(sentence(text))}</p>`)}
      </div>
    <//>`;
}

/**
 * The versions that tasks have, and the newest ones that they could have.
 * @param {Instance} instance
 * @param {Summary} tasks
 * @param {AppDetails} [app]
 */
function versionTable(instance, tasks, app) {
  const known = new Map(app?.versions.map((each) => [each.version, each]));
  const newest = [...known.keys()].sort((a, b) => b - a).slice(0, 3);
  const numbers = [...new Set([instance.version, ...Object.keys(tasks.counts).map(Number), ...newest])].sort((a, b) => b - a);
  return table(numbers, { key: (version) => version, empty: "" }, [
    ["Version", (version) => html`${version}${detail(words(known.get(version)?.warning ?? ""))}`],
    ["Deployed", (version) => when(known.get(version)?.installed)],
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
  table(specifications.toReversed(), { key: (each) => each.number, empty: "" }, [
    ["Number", (each) => html`${each.number} ${each.number === current && html`<span class="tag">current</span>`}`],
    ["Version", (each) => each.version],
    ["Runs on", (each) => html`${each.on} ${each.where && html`<code>${each.where}</code>`}${argumentChips(each.args)}`],
  ]);

/** @param {Instance} instance */
const details = (instance) => facts([
  ["Flow", `${instance.app}/${instance.flow}`],
  ["Runs on", instance.on],
  ["Where", instance.where && html`<a href=${link("nodes", "", { where: instance.where })}><code>${instance.where}</code></a>`],
  ["Runtime", instance.runtime],
  ["When lost", instance.when_lost],
  ["Data", instance.data],
  ["Started", when(instance.started)],
  ["Arguments", argumentChips(instance.args)],
  ["Skipped", instance.skipped?.length ? instance.skipped.map((each) => html`
    <div>${number(each.count)} ${words(each.reason)}${detail(each.nodes.join(", ") + (each.count > each.nodes.length ? ", …" : ""))}</div>`) : null],
]);

/** @param {{instance: Instance, app?: AppDetails}} props */
function Actions({ instance: { instance: name, version, previous_version: previous, previous_specification: earlier, upgrade, wanted }, app }) {
  /** @type {(verb: string, body?: object) => Promise<Instance & {data_warning?: string}>} */
  const post = (verb, body = {}) => write("POST", `instances/${encodeURIComponent(name)}/${verb}`, body);
  /** @type {(verb: string, body?: object) => Promise<string>} */
  const roll = async (verb, body) => {
    const result = await post(verb, body);
    return `Started the ${verb} of ${name} to version ${result.upgrade?.to ?? result.version}.`;
  };
  const isUnfinished = upgrade && upgrade.state !== "complete";
  const others = (app?.versions ?? []).filter((each) => each.version > version).sort((a, b) => b.version - a.version);
  return html`
    ${others.length > 0 && html`
      <${Action} label="Upgrade" title="Upgrade ${name}?"
        run=${(/** @type {Record<string, string>} */ { to, batch }) => roll("upgrade", { to: Number(to), batch: batch || undefined })}>
        <p>Tasks restart in waves. The rollout stops at the first failure.</p>
        <label>Version <select name="to">
          ${others.map((each) => html`<option value=${each.version}>${each.version} (${each.warning ? words(each.warning) : size(each.size)})</option>`)}
        </select></label>
        <label>Tasks per wave <input name="batch" placeholder="10%" /></label>
      <//>`}
    ${(isUnfinished || previous || earlier) && html`
      <${Action} label="Roll back" harmful title="Roll back ${name}?" run=${() => roll("rollback")}>
        <p>Tasks return to what they ran before the ${isUnfinished ? "unfinished" : "last"} rollout${!isUnfinished && previous && ` (version ${previous})`}, in waves.</p>
      <//>`}
    ${wanted === "paused" ? html`
      <${Action} label="Resume" title="Resume ${name}?" run=${() => post("resume").then(() => `Resuming ${name}.`)}><p>All its tasks continue.</p><//>`
    : html`
      <${Action} label="Pause" harmful title="Pause ${name}?" run=${() => post("pause").then(() => `Pausing ${name}.`)}>
        <p>All its tasks, on all workers, are suspended until you resume it.</p>
      <//>`}
    <${Action} label="Stop" harmful title="Stop ${name}?"
      run=${() => post("stop").then((stopped) => `Stopping ${name}. ${stopped.data_warning ? sentence(stopped.data_warning) : ""}`)}>
      <p>All its tasks end, on all workers. To start it again you need <code>longshore flow start</code>.</p>
    <//>`;
}
