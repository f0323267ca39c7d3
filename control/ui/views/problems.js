// The list of problems that need an operator's attention, most severe first.

import { formatAgo, formatCount, formatNumber } from "../format.js";
import { html } from "../html.js";
import { Note, detail } from "../parts.js";
import { link } from "../route.js";
import { allOf } from "../selector.js";
import { State, toneOf } from "../states.js";
import { memberState } from "./control.js";
import { describeLastDrop, hasRecentLoss } from "./delivery.js";
import { currentRollouts, describeFailedChange, describeOutdatedSecret, rolloutSubject, withdrawalAdvice } from "./rollout.js";

/** @import { ClusterStatus, Instance } from "api" */
/** @import { Fleet } from "./overview.js" */
/** @typedef {{tone: import("../states.js").Tone, text: string, href: string, reason?: string | null}} Problem */

const MAX_LISTED_PROBLEMS = 12;
/** @type {Record<string, string>} */
const TASK_PROBLEM_LABELS = { blocked: "blocked", failed: "failed", lost: "lost", unknown: "out of contact", pending: "waiting to start or restart" };

/**
 * @param {ClusterStatus} cluster
 * @returns {Generator<Problem>}
 */
function* controlProblems(cluster) {
  const href = link("control");
  for (const member of cluster.members) {
    const name = member.name ?? member.id;
    const description = cluster.quorum ? "is not connected" : "does not respond to this control node";
    if (memberState(member, cluster.quorum) !== "connected") yield { tone: "bad", text: `Control node ${name} ${description}`, href };
    if (member.disk_short) yield { tone: "bad", text: `Control node ${name} is out of disk space`, href };
  }
  const reason = cluster.saved_snapshots?.failure;
  if (reason) yield { tone: "warn", text: "The last backup failed", href, reason };
}

/**
 * @param {Fleet} fleet
 * @param {string} [where]
 * @returns {Generator<Problem>}
 */
function* workerProblems({ workers, offline, admissions }, where) {
  const { not_connected: offlineCount, launching, unknown } = workers.counts;
  const inState = (/** @type {string} */ state) => link("nodes", "", { where: allOf(where, `role=worker && state=${state}`) });
  if (offlineCount && offline.next) {
    const names = `${offline.items.map((node) => node.name).join(", ")}, …`;
    yield { tone: "bad", text: `${formatNumber(offlineCount)} workers are not connected`, href: inState("not_connected"), reason: names };
  } else if (offlineCount) {
    for (const { id, name, labels, reason, since } of offline.items) {
      const summary = [`Last seen ${formatAgo(since)}`, reason, labels].filter(Boolean).join(" · ");
      yield { tone: "bad", text: `${name} is not connected`, href: link("nodes", id), reason: summary };
    }
  }
  if (unknown) yield { tone: "warn", text: `The state of ${formatCount(unknown, "worker")} is unknown`, href: link("nodes", "", { where }) };
  if (launching) yield { tone: "warn", text: `${formatCount(launching, "worker")} never connected`, href: inState("launching") };
  const waiting = admissions.filter((admission) => admission.state === "waiting").length;
  if (waiting) {
    const reason = "Admit them with `longshore node admit`";
    yield { tone: "warn", text: `${formatCount(waiting, "worker")} waiting for admission`, href: link("nodes"), reason };
  }
}

/**
 * Yields the rollouts that need a decision, and the tasks that a change has not reached.
 * @param {Instance} instance
 * @returns {Generator<Problem>}
 */
function* changeProblems(instance) {
  const { instance: name, failed_changes: failed, outdated_secrets: outdatedSecrets = [] } = instance;
  const rollouts = currentRollouts(instance);
  for (const rollout of rollouts) {
    const { state, reason, undoes } = rollout;
    const href = link("instances", name, { task: rollout.failed_task });
    const subject = `${name}: the rollout of ${rolloutSubject(rollout)}`;
    if (state === "failed") yield { tone: "bad", text: `${subject} failed`, href, reason };
    if (state === "held") yield { tone: "warn", text: `${subject} is held until it is promoted`, href };
    if (undoes) {
      yield { tone: "warn", text: `${name}: the rollout of version ${undoes.to} failed; automatic rollback: ${state}`, href, reason: undoes.reason };
    }
  }
  const example = failed?.tasks.at(0);
  if (failed && example) {
    const href = link("instances", name, { task: example.task });
    if (failed.count === 1) yield { tone: "bad", text: `${name}: ${describeFailedChange(example)}`, href, reason: example.reason };
    else yield { tone: "bad", text: `${name}: the last change failed on ${formatCount(failed.count, "task")}`, href, reason: `On ${example.node}: ${example.reason}` };
  }
  for (const outdated of outdatedSecrets) {
    // Older values are expected while the newest is being rolled out.
    const isRollingOut = rollouts.some(({ state, secrets }) => state === "running" && secrets?.includes(outdated.secret));
    if (isRollingOut && !outdated.withdrawn) continue;
    const href = link("instances", name, { state: "outdated" });
    yield { tone: "warn", text: `${name}: ${describeOutdatedSecret(outdated)}`, href, reason: withdrawalAdvice(outdated) };
  }
}

/**
 * @param {Fleet} fleet
 * @param {string} [where]
 * @returns {Generator<Problem>}
 */
function* instanceProblems({ instances, tasks, unhealthy, stuck }, where) {
  for (const item of instances.items) {
    const { instance, pending, reason, wanted } = item;
    if (wanted === "stopped") continue;
    yield* changeProblems(item);
    if (item.delivery && hasRecentLoss(item.delivery)) {
      const text = `${instance}: ${formatCount(item.delivery.dropped, "event")} dropped`;
      yield { tone: "bad", text, href: link("instances", instance), reason: describeLastDrop(item.delivery) };
    }
    if (pending) yield { tone: "warn", text: `${instance}: ${formatCount(pending, "task")} without a worker`, href: link("instances", instance), reason };
  }
  for (const [instance, tasks] of Object.entries(unhealthy.counts)) {
    const href = link("instances", instance, { where, state: "unhealthy" });
    yield { tone: "bad", text: `${instance}: ${formatCount(tasks, "task")} unhealthy`, href };
  }
  for (const [instance, counts] of Object.entries(tasks.states ?? {})) {
    for (const [state, text] of Object.entries(TASK_PROBLEM_LABELS).filter(([state]) => counts[state])) {
      const href = link("instances", instance, { where, state });
      const example = stuck.find((task) => task.instance === instance && (task.blocked ? "blocked" : task.state) === state && task.reason);
      const reason = example && `On ${example.node_name ?? example.node}: ${example.blocked?.cause ?? example.reason}`;
      yield { tone: toneOf(state), text: `${instance}: ${formatCount(counts[state], "task")} ${text}`, href, reason };
    }
  }
}

/** @param {{fleet: Fleet, contact: import("../live.js").Live<import("../app.js").Contact>, stale?: boolean, where?: string}} props */
export function Problems({ fleet, contact, stale, where }) {
  const { cluster, quorum } = contact.data ?? {};
  const problems = [...(cluster ? controlProblems(cluster) : []), ...workerProblems(fleet, where), ...instanceProblems(fleet, where)];
  problems.sort((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad"));
  const isCurrent = !stale && !contact.stale && quorum;
  return html`
    ${!problems.length && html`
      <p class="all-clear">
        ${isCurrent ? html`<${State} tone="ok">Nothing needs attention.<//>` : html`<${State} tone="idle">Waiting for current data.<//>`}
      </p>`}
    <ul class="problems">
      ${problems.slice(0, MAX_LISTED_PROBLEMS).map(({ tone, text, href, reason }) => html`
        <li key=${text + href}><a href=${href}><${State} tone=${tone}>${text}<//>${detail(reason)}</a></li>`)}
    </ul>
    ${problems.length > MAX_LISTED_PROBLEMS && html`<${Note}>And ${formatNumber(problems.length - MAX_LISTED_PROBLEMS)} more; see <a href=${link("instances", "", { where })}>all instances</a>.<//>`}
    ${fleet.instances.next && html`<${Note}>Rollouts and placement are checked for the first ${fleet.instances.items.length} instances only.<//>`}`;
}
