// The list of what needs an operator, worst first.

import { ago, count, number } from "../format.js";
import { html } from "../html.js";
import { Note, detail } from "../parts.js";
import { link } from "../route.js";
import { allOf } from "../selector.js";
import { State, toneOf } from "../states.js";
import { memberState } from "./control.js";

/** @import { ClusterStatus } from "api" */
/** @import { Fleet } from "./overview.js" */
/** @typedef {{tone: import("../states.js").Tone, text: string, href: string, why?: string | null}} Problem */

const SHOWN = 12;
/** @type {Record<string, string>} */
const TASKS = { failed: "failed", lost: "lost", unknown: "out of contact", pending: "waiting to start or restart" };

/**
 * @param {ClusterStatus} cluster
 * @returns {Generator<Problem>}
 */
function* ofControl(cluster) {
  const href = link("control");
  for (const member of cluster.members) {
    const name = member.name ?? member.id;
    const what = cluster.quorum ? "is not connected" : "does not answer this control node";
    if (memberState(member, cluster.quorum) !== "connected") yield { tone: "bad", text: `Control node ${name} ${what}`, href };
    if (member.disk_short) yield { tone: "bad", text: `Control node ${name} is out of disk space`, href };
  }
  const why = cluster.saved_snapshots?.failure;
  if (why) yield { tone: "warn", text: "The last backup failed", href, why };
}

/**
 * @param {Fleet} fleet
 * @param {string} [where]
 * @returns {Generator<Problem>}
 */
function* ofWorkers({ workers, away, admissions }, where) {
  const { not_connected: offline, launching, unknown } = workers.counts;
  const inState = (/** @type {string} */ state) => link("nodes", "", { where: allOf(where, `role=worker && state=${state}`) });
  if (offline && away.next) {
    const why = `${away.items.map((node) => node.name).join(", ")}, …`;
    yield { tone: "bad", text: `${number(offline)} workers are not connected`, href: inState("not_connected"), why };
  } else if (offline) {
    for (const { id, name, labels, reason, since } of away.items) {
      const why = [`Last seen ${ago(since)}`, reason, labels].filter(Boolean).join(" · ");
      yield { tone: "bad", text: `${name} is not connected`, href: link("nodes", id), why };
    }
  }
  if (unknown) yield { tone: "warn", text: `The state of ${count(unknown, "worker")} is unknown`, href: link("nodes", "", { where }) };
  if (launching) yield { tone: "warn", text: `${count(launching, "worker")} never connected`, href: inState("launching") };
  const waiting = admissions.filter((each) => each.state === "waiting").length;
  if (waiting) {
    const why = "Let them in with `longshore node admit`";
    yield { tone: "warn", text: `${count(waiting, "worker")} waiting for admission`, href: link("nodes"), why };
  }
}

/**
 * @param {Fleet} fleet
 * @param {string} [where]
 * @returns {Generator<Problem>}
 */
function* ofInstances({ instances, tasks, unhealthy, stuck }, where) {
  for (const { instance, upgrade, pending, reason, wanted } of instances.items) {
    if (wanted === "stopped") continue;
    const href = link("instances", instance);
    if (upgrade?.state === "failed") {
      yield { tone: "bad", text: `${instance}: the rollout of version ${upgrade.to} failed`, href, why: upgrade.reason };
    }
    if (upgrade?.undoes) {
      const { to, reason: why } = upgrade.undoes;
      yield { tone: "warn", text: `${instance}: the rollout of version ${to} failed; automatic rollback: ${upgrade.state}`, href, why };
    }
    if (pending) yield { tone: "warn", text: `${instance}: ${count(pending, "task")} without a worker`, href, why: reason };
  }
  for (const [instance, tasks] of Object.entries(unhealthy.counts)) {
    const href = link("instances", instance, { where, state: "unhealthy" });
    yield { tone: "bad", text: `${instance}: ${count(tasks, "task")} unhealthy`, href };
  }
  for (const [instance, counts] of Object.entries(tasks.states ?? {})) {
    for (const [state, text] of Object.entries(TASKS).filter(([state]) => counts[state])) {
      const href = link("instances", instance, { where, state });
      const example = stuck.find((task) => task.instance === instance && task.state === state && task.reason);
      const why = example && `On ${example.node_name ?? example.node}: ${example.reason}`;
      yield { tone: toneOf(state), text: `${instance}: ${count(counts[state], "task")} ${text}`, href, why };
    }
  }
}

/** @param {{fleet: Fleet, contact: import("../live.js").Live<import("../app.js").Contact>, stale?: boolean, where?: string}} props */
export function Problems({ fleet, contact, stale, where }) {
  const { cluster, quorum } = contact.data ?? {};
  const all = [...(cluster ? ofControl(cluster) : []), ...ofWorkers(fleet, where), ...ofInstances(fleet, where)];
  all.sort((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad"));
  const isCertain = !stale && !contact.stale && quorum;
  return html`
    ${!all.length && html`
      <p class="all-clear">
        ${isCertain ? html`<${State} tone="ok">Nothing needs attention.<//>` : html`<${State} tone="idle">Waiting for current data.<//>`}
      </p>`}
    <ul class="problems">
      ${all.slice(0, SHOWN).map(({ tone, text, href, why }) => html`
        <li key=${text + href}><a href=${href}><${State} tone=${tone}>${text}<//>${detail(why)}</a></li>`)}
    </ul>
    ${all.length > SHOWN && html`<${Note}>And ${number(all.length - SHOWN)} more; see <a href=${link("instances", "", { where })}>all instances</a>.<//>`}
    ${fleet.instances.next && html`<${Note}>Rollouts and placement are checked for the first ${fleet.instances.items.length} instances only.<//>`}`;
}
