// Actions that start or continue a rollout. Except for an upgrade, their dialogs show the server's dry run.

import { Action, warningList } from "../actions.js";
import { ApiError, get, write } from "../api.js";
import { formatCount, formatNames, formatSize, humanize } from "../format.js";
import { html } from "../html.js";
import { definitionList, detail } from "../parts.js";
import { describePlacement } from "./placement.js";

/** @import { AppDetails, Instance, InstancePlan, Rollout, RollbackPreview } from "api" */
/** @import { Preview } from "../actions.js" */
/** @import { Content } from "../html.js" */

/**
 * @param {string} name
 * @param {"local" | "linearizable"} consistency
 * @returns {Promise<Instance>} The instance without its tasks.
 */
export async function getInstance(name, consistency = "local") {
  const [instance] = await get("instances", { instance: name, brief: true, consistency });
  if (!instance) throw new ApiError(`there is no instance '${name}'`, 404, "not_done");
  return instance;
}

/**
 * @param {string} name
 * @param {string} verb
 * @param {object} body
 * @returns {Promise<Instance & {data_warning?: string}>}
 */
export const postToInstance = (name, verb, body = {}) => write("POST", `instances/${encodeURIComponent(name)}/${verb}`, body);

/**
 * Identifies what a rollout action would apply to. The lists of tasks are left out: they change with every wave, and
 * that must not delay an urgent rollback.
 * @param {Instance} instance
 */
const changeKey = ({ upgrade, rollback }) => JSON.stringify([upgrade?.id, rollback?.from.number, rollback?.to.number, rollback?.secrets]);

/**
 * Previews a request with a dry run.
 * @param {string} name
 * @param {string} verb
 * @param {object} body
 * @param {(plan: InstancePlan, instance: Instance) => Content} render Gets the instance as it is before the change.
 * @returns {Promise<Preview>}
 */
async function previewRequest(name, verb, body, render) {
  const instance = await getInstance(name, "linearizable");
  const { plan } = await postToInstance(name, verb, { ...body, dry_run: true });
  if (!plan) throw new ApiError("the control node did not return a plan", 500);
  const isCurrent = async () => changeKey(await getInstance(name, "linearizable")) === changeKey(instance);
  return { content: html`${render(plan, instance)}${warningList(plan.warnings)}`, isCurrent };
}

/** @type {(from: Content, to: Content) => Content} */
const transition = (from, to) => (from === to ? html`${to} (unchanged)` : html`${from} → ${to}`);

/** @param {InstancePlan} plan */
export const secretChanges = ({ secrets }) => secrets.length > 0 && secrets.map(({ secret, tasks, older }) => html`
  <div><code>${secret}</code>: ${older ? "older" : "newer"} value for ${formatCount(tasks, "task")}</div>`);

/** @param {string[]} workers */
export const workerList = (workers) => workers.length > 0 && html`${formatCount(workers.length, "task")}${detail(formatNames(workers))}`;

/**
 * @param {InstancePlan} plan
 * @param {[string, Content][]} settings The changed settings, other than the version.
 */
const planList = (plan, settings = []) => definitionList([
  ["Version", transition(plan.from_version, plan.to_version)],
  ...settings,
  ["Secrets", secretChanges(plan)],
  [plan.restarts_only_changed_services ? "Restarts changed services on" : "Restarts", workerList(plan.restart) || "no task"],
  ["Ends", workerList(plan.end)],
  ["Starts", workerList(plan.start)],
  ["Keeps running", plan.unchanged > 0 && formatCount(plan.unchanged, "task")],
]);

/**
 * Lists the arguments and placement settings that a rollback changes.
 * @param {RollbackPreview} rollback
 * @returns {[string, Content][]}
 */
function changedSettings({ from, to }) {
  /** @type {(args: Record<string, unknown>, name: string) => string} */
  const argument = (args, name) => (Object.hasOwn(args, name) ? JSON.stringify(args[name]) : "(default)");
  const changedArgs = Object.keys({ ...from.args, ...to.args }).filter((name) => argument(from.args, name) !== argument(to.args, name));
  /** @type {(before: string, after: string) => Content} */
  const ifChanged = (before, after) => before !== after && transition(before, after);
  return [
    ["Arguments", changedArgs.length === 0 ? "unchanged" : changedArgs.sort().map((name) => html`
      <div><code>${name}: ${transition(argument(from.args, name), argument(to.args, name))}</code></div>`)],
    ["Runs on", ifChanged(describePlacement(from), describePlacement(to))],
    ["Where", ifChanged(from.where || "any worker", to.where || "any worker")],
    ["When lost", ifChanged(from.when_lost, to.when_lost)],
  ];
}

/** @param {string[]} secrets */
const olderSecretWarning = (secrets) => html`
  <p class="banner" role="alert">
    <strong>This brings back an older value of ${secrets.length === 1 ? "the secret" : "the secrets"} ${secrets.join(", ")}.</strong>
    ${" "}If a value was replaced because it leaked, do not roll back.
  </p>`;

/**
 * @param {InstancePlan} plan
 * @param {Instance} instance
 */
function rollbackPlan(plan, { rollback, upgrade }) {
  // The plan omits a secret whose new value has reached no task yet, although the rollback withdraws that value too.
  const olderSecrets = [...new Set([...(rollback?.secrets ?? []), ...plan.secrets.filter(({ older }) => older).map(({ secret }) => secret)])];
  return html`
    ${olderSecrets.length > 0 && olderSecretWarning(olderSecrets)}
    ${planList(plan, rollback ? changedSettings(rollback) : [])}
    <p>
      Tasks change in waves.${olderSecrets.length === 0 && " No secret returns to an older value."}
      ${upgrade?.state === "running" && " The rollout is still running: tasks that it changes before you confirm are rolled back too."}
    </p>`;
}

/** @param {{name: string}} props */
export function RollBack({ name }) {
  const run = async () => {
    const { plan, upgrade, version } = await postToInstance(name, "rollback");
    const older = plan?.secrets.filter((secret) => secret.older).map(({ secret }) => secret) ?? [];
    const target = older.length > 0 ? `an older value of ${older.join(", ")}` : `version ${upgrade?.to ?? version}`;
    return `Started the rollback of ${name} to ${target}.`;
  };
  return html`
    <${Action} label="Roll back" destructive title="Roll back ${name}?" run=${run}
      preview=${() => previewRequest(name, "rollback", {}, rollbackPlan)} />`;
}

/** @param {{name: string}} props */
export function Promote({ name }) {
  /** @type {(plan: InstancePlan, instance: Instance) => Content} */
  const render = (plan, instance) => html`
    ${planList(plan)}
    <p>The remaining tasks change in waves${instance.window && ", in the maintenance window"}.</p>`;
  /** @type {(fields: Record<string, string>) => Promise<string>} */
  const run = ({ force }) => postToInstance(name, "promote", { force: Boolean(force) }).then(() => `Promoted the rollout of ${name}.`);
  // The dry run is forced, so that the operator can see the plan before deciding to override a failing canary.
  return html`
    <${Action} label="Promote" title="Promote the rollout of ${name}?" run=${run}
      preview=${() => previewRequest(name, "promote", { force: true }, render)}>
      <label class="check"><input type="checkbox" name="force" /> Promote even if a canary is failing</label>
    <//>`;
}

/** @param {{name: string, rollout: Rollout}} props */
export function SwitchNow({ name, rollout }) {
  // The empty canary keeps a stored one from stopping a rollout that has already passed it.
  const body = { to: rollout.to, now: true, canary: "" };
  const render = (/** @type {InstancePlan} */ plan) => html`${planList(plan)}<p>The tasks change in waves, without waiting for the maintenance window.</p>`;
  return html`
    <${Action} label="Switch now" destructive title="Switch ${name} now?" preview=${() => previewRequest(name, "upgrade", body, render)}
      run=${() => postToInstance(name, "upgrade", body).then(() => `Switching ${name} to version ${rollout.to}.`)} />`;
}

/** @param {{instance: Instance}} props */
export function Retry({ instance: { instance: name, version } }) {
  const body = { to: version, canary: "" };
  const render = (/** @type {InstancePlan} */ plan) => html`${planList(plan)}<p>The tasks on which the change failed try it again.</p>`;
  return html`
    <${Action} label="Retry" title="Retry version ${version} of ${name}?" preview=${() => previewRequest(name, "upgrade", body, render)}
      run=${() => postToInstance(name, "upgrade", body).then(() => `Retrying version ${version} of ${name}.`)} />`;
}

/** @param {{instance: Instance, app?: AppDetails}} props */
export function Upgrade({ instance: { instance: name, version, rollout_options: options, window }, app }) {
  const newerVersions = (app?.versions ?? []).filter((entry) => entry.version > version).sort((a, b) => b.version - a.version);
  /** @type {(fields: Record<string, string>) => Promise<string>} */
  const run = async ({ to, batch, canary }) => {
    await postToInstance(name, "upgrade", { to: Number(to), batch: batch || undefined, canary: canary || undefined });
    return `Started the upgrade of ${name} to version ${to}.`;
  };
  const failureLimit = options?.max_failures ? `after more than ${formatCount(options.max_failures, "failure")}` : "at the first failure";
  return newerVersions.length > 0 && html`
    <${Action} label="Upgrade" title="Upgrade ${name}?" run=${run}>
      <p>Tasks restart in waves${window && ", in the maintenance window"}. The rollout ${options?.auto_rollback ? "is rolled back" : "stops"} ${failureLimit}.</p>
      <label>Version <select name="to">
        ${newerVersions.map((entry) => html`<option value=${entry.version}>${entry.version} (${entry.warning ? humanize(entry.warning) : formatSize(entry.size)})</option>`)}
      </select></label>
      <label>Tasks per wave <input name="batch" placeholder=${options?.batch ?? "10%"} /></label>
      <label>Canary: a number of tasks, or a selector <input name="canary" placeholder=${options?.canary ?? "none"} /></label>
    <//>`;
}
