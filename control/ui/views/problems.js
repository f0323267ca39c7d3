// The list of problems that need an operator's attention, most severe first.

import { formatAgo, formatCount, formatNumber } from "../format.js";
import { html } from "../html.js";
import { Note, detail } from "../parts.js";
import { link } from "../route.js";
import { allOf } from "../selector.js";
import { State, toneOf } from "../states.js";
import { memberState } from "./control.js";

/** @import { ClusterStatus } from "api" */
/** @import { Fleet } from "./overview.js" */
/** @typedef {{tone: import("../states.js").Tone, text: string, href: string, reason?: string | null}} Problem */

const MAX_LISTED_PROBLEMS = 12;
/** @type {Record<string, string>} */
const TASK_PROBLEM_LABELS = { failed: "failed", lost: "lost", unknown: "out of contact", pending: "waiting to start or restart" };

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
 * @param {Fleet} fleet
 * @param {string} [where]
 * @returns {Generator<Problem>}
 */
function* instanceProblems({ instances, tasks, unhealthy, stuck }, where) {
  for (const { instance, upgrade, pending, reason, wanted } of instances.items) {
    if (wanted === "stopped") continue;
    const href = link("instances", instance);
    if (upgrade?.state === "failed") {
      yield { tone: "bad", text: `${instance}: the rollout of version ${upgrade.to} failed`, href, reason: upgrade.reason };
    }
    if (upgrade?.undoes) {
      const { to, reason: cause } = upgrade.undoes;
      yield { tone: "warn", text: `${instance}: the rollout of version ${to} failed; automatic rollback: ${upgrade.state}`, href, reason: cause };
    }
    if (pending) yield { tone: "warn", text: `${instance}: ${formatCount(pending, "task")} without a worker`, href, reason };
  }
  for (const [instance, tasks] of Object.entries(unhealthy.counts)) {
    const href = link("instances", instance, { where, state: "unhealthy" });
    yield { tone: "bad", text: `${instance}: ${formatCount(tasks, "task")} unhealthy`, href };
  }
  for (const [instance, counts] of Object.entries(tasks.states ?? {})) {
    for (const [state, text] of Object.entries(TASK_PROBLEM_LABELS).filter(([state]) => counts[state])) {
      const href = link("instances", instance, { where, state });
      const example = stuck.find((task) => task.instance === instance && task.state === state && task.reason);
      const reason = example && `On ${example.node_name ?? example.node}: ${example.reason}`;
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
