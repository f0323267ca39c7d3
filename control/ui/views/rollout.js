// The progress of an instance's rollouts, and the tasks that its changes have not reached.

import { isSiteLimited } from "../api.js";
import { formatCount, formatDateTime, formatNumber, humanize, toSentence } from "../format.js";
import { html } from "../html.js";
import { Note, Panel, detail, renderMessage } from "../parts.js";
import { withQuery, withTasks } from "../route.js";
import { Bar, State } from "../states.js";
import { Promote, Retry, SwitchNow } from "./plans.js";

/** @import { FailedChange, Instance, OutdatedSecret, Rollout } from "api" */

/** Never green: that a task was updated does not mean that it works now. */
const PROGRESS_TONES = { updated: "busy", failed: "bad" };

/**
 * Returns the rollouts worth showing: the latest, and an unfinished rollout of secrets alongside it.
 * @param {Instance} instance
 * @returns {Rollout[]}
 */
export function currentRollouts({ upgrade, secret_rollout: secrets, wanted }) {
  if (!upgrade || wanted === "stopped") return [];
  return secrets && secrets.state !== "complete" && upgrade.kind !== "secrets" ? [upgrade, secrets] : [upgrade];
}

/** @param {Rollout} rollout Names what is rolled out, such as `version 2` or `secret shop/db`. */
function rolloutSubject({ kind, to, secrets = [], labels = [], secret_operation: operation }) {
  if (kind !== "secrets") return `version ${to}`;
  if (secrets.length === 0 && labels.length > 0) return `${labels.length === 1 ? "label" : "labels"} ${labels.join(", ")}`;
  const names = `${secrets.length === 1 ? "secret" : "secrets"} ${secrets.join(", ")}`.trim();
  if (operation === "rollback") return `an older value of ${names}`;
  return operation === "remove" ? `the removal of ${names}` : names;
}

/** @param {FailedChange} failure */
const describeFailedChange = ({ node, version, rolled_back: rolledBack }) =>
  (rolledBack ? `${node} went back to version ${version}` : `the change failed on ${node}, which has version ${version}`);

/** @param {OutdatedSecret} outdated */
const describeOutdatedSecret = ({ secret, tasks }) =>
  `${formatCount(tasks, "task")} ${tasks === 1 ? "has" : "have"} an older value of secret ${secret}`;

/** @param {OutdatedSecret} outdated */
const withdrawalAdvice = ({ secret, withdrawn }) =>
  (withdrawn ? `A rollback withdrew the newest value. To replace the older one: \`longshore secret put ${secret}\`` : null);

/** @param {Rollout} rollout */
function rolloutState({ state, waiting_for_window: isWaiting }) {
  if (isWaiting) return html`<${State} tone="idle">waiting for window<//>`;
  if (state === "held") return html`<${State} tone="warn">waiting for promotion<//>`;
  return html`<${State} tone=${state === "running" ? "busy" : state === "failed" ? "bad" : "idle"}>${humanize(state)}<//>`;
}

/** @param {Rollout} rollout */
function rolloutCounts({ state, wave, tasks, ready, away, failures, staged = 0, downloading = 0, excused = 0, frozen = 0, not_ready: notReady = 0 }) {
  // A task that goes down after the rollout has still been updated.
  const down = state === "complete" ? notReady : 0;
  /** @type {[number, string][]} */
  const counts = [[downloading, "downloading"], [staged, "prepared"], [failures, "failed"], [down, "not ready now"], [excused, "already failing"], [frozen, "frozen"], [away, "on offline workers"]];
  const parts = [
    `${formatNumber(tasks)} updated`,
    state !== "complete" && wave > 0 && `wave ${wave}`,
    ...counts.map(([count, text]) => count > 0 && `${formatNumber(count)}\u00a0${text}`),
  ];
  const remaining = Math.max(0, tasks - ready - down - away - failures);
  return html`
    <p class="figure"><strong>${formatNumber(ready + down)}</strong> of ${parts.filter(Boolean).join(" · ")}</p>
    <${Bar} counts=${{ updated: ready + down, remaining: remaining + away, failed: failures }} tones=${PROGRESS_TONES} />`;
}

/** @param {{name: string, rollout: Rollout, canaryTask?: string}} props */
export function RolloutProgress({ name, rollout, canaryTask }) {
  const { state, reason, waits, undoes, canary, window_opens: opens, failed_task: failedTask } = rollout;
  const awaitsPromotion = state === "held";
  const waitsForWindow = !awaitsPromotion && state !== "failed" && !canary && Boolean(rollout.waiting_for_window || opens);
  const tools = html`
    ${rolloutState(rollout)}
    ${awaitsPromotion && !isSiteLimited() && html`<${Promote} name=${name} />`}
    ${waitsForWindow && !isSiteLimited() && html`<${SwitchNow} name=${name} rollout=${rollout} />`}`;
  return html`
    <${Panel} title="Rollout of ${rolloutSubject(rollout)}" id=${rollout.kind === "secrets" ? "secret-rollout" : "rollout"} tools=${tools}>
      <div class="total">
        ${rolloutCounts(rollout)}
        ${undoes && html`<p>This undoes the failed rollout of version ${undoes.to}. ${undoes.reason && renderMessage(toSentence(undoes.reason))}</p>`}
        ${canary && html`<p>Canary: <code>${canary}</code>. The other tasks wait until the rollout is promoted.</p>`}
        ${rollout.secret_operation === "revoke" && html`<p>The earlier values are revoked.</p>`}
        ${[reason, !awaitsPromotion && !waitsForWindow && waits].map((text) => text && html`<p>${renderMessage(toSentence(text))}</p>`)}
        ${waitsForWindow && html`<p>Prepared tasks switch in the maintenance window${opens && `, which next opens at ${formatDateTime(opens)}`}.</p>`}
        ${canary && canaryTask && html`<p><a href=${withTasks({ state: "canary", task: canaryTask })}>Canaries and their logs</a></p>`}
        ${failedTask && html`<p><a href=${withQuery({ task: failedTask })}>Logs of the failed task</a></p>`}
      </div>
    <//>`;
}

/** @param {{instance: Instance}} props */
export function FailedChanges({ instance }) {
  if (!instance.failed_changes) return null;
  const { count, tasks } = instance.failed_changes;
  // An unfinished rollout has another target than the instance's version, and a retry would replace it.
  const isSettled = currentRollouts(instance).every(({ kind, state }) => kind === "secrets" || state === "complete");
  return html`
    <${Panel} title="The last change failed on ${formatCount(count, "task")}" id="failed-changes"
      tools=${isSettled && !isSiteLimited() && html`<${Retry} instance=${instance} />`}>
      <ul class="problems">
        ${tasks.map((failure) => html`
          <li key=${failure.task}>
            <a href=${withQuery({ task: failure.task })}><${State} tone="bad">${describeFailedChange(failure)}<//>${detail(failure.reason)}</a>
          </li>`)}
      </ul>
      ${count > tasks.length && html`<${Note}>And ${formatNumber(count - tasks.length)} more; see <a href=${withTasks({ state: "needs_attention" })}>all tasks that need attention</a>.<//>`}
    <//>`;
}

/** @param {{secrets?: OutdatedSecret[]}} props */
export const OutdatedSecrets = ({ secrets = [] }) => secrets.length > 0 && html`
  <${Panel} title="Older secret values" id="outdated-secrets">
    <ul class="problems">
      ${secrets.map((outdated) => html`
        <li key=${outdated.secret}>
          <a href=${withTasks({ state: "outdated" })}>
            <${State} tone="warn">${describeOutdatedSecret(outdated)}<//>${detail(withdrawalAdvice(outdated))}
          </a>
        </li>`)}
    </ul>
  <//>`;
