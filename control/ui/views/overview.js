// The overview of current problems. The server does all the counting, so the responses do not grow with the fleet.

import { get, getPage, isSiteLimited } from "../api.js";
import { formatCount, formatNumber } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, Panel, Select, renderLive } from "../parts.js";
import { link, setQuery } from "../route.js";
import { SelectorBox, allOf, hasLabel } from "../selector.js";
import { Bar, Legend, problemCount, total, withBlockedState } from "../states.js";
import { memberState } from "./control.js";
import { RecentEvents } from "./events.js";
import { instanceTable } from "./instances.js";
import { Problems } from "./problems.js";

/** @import { Admission, ClusterStatus, Instance, Node, Summary, Task } from "api" */
/** @import { Page } from "../api.js" */
/** @import { Live } from "../live.js" */
/** @import { Counts } from "../states.js" */
/**
 * @typedef {object} Fleet
 * @property {Summary} workers
 * @property {Page<Node>} offline The first few disconnected workers.
 * @property {Summary} tasks Grouped by instance, with states.
 * @property {Summary} unhealthy Tasks that fail their health check, grouped by instance.
 * @property {Task[]} stuck A sample of failed, pending and blocked tasks, whose reasons serve as examples.
 * @property {Page<Instance>} instances
 * @property {Admission[]} admissions
 */

const MAX_GROUPS = 48;
const MAX_LISTED_WORKERS = 5;
const MAX_SAMPLE_TASKS = 20;
const MAX_CHECKED_INSTANCES = 100;
const MAX_LISTED_INSTANCES = 8;
/** The default labels to group by, in order of preference. If none exists, the most common label is used. */
const DEFAULT_GROUP_LABELS = ["site", "dc", "datacenter", "region", "zone", "location"];

/**
 * @param {string} [where]
 * @returns {Promise<Fleet>}
 */
async function loadFleet(where) {
  const [workers, offline, tasks, unhealthy, stuck, blocked, instances, admissions] = await Promise.all([
    get("summary/nodes", { where: allOf(where, "role=worker") }),
    getPage("nodes", { where: allOf(where, "role=worker && state=not_connected"), limit: MAX_LISTED_WORKERS }),
    get("summary/tasks", { where, by: "instance", states: true }).then(withBlockedState),
    get("summary/tasks", { where, by: "instance", health: "unhealthy" }),
    get("tasks", { where, state: "failed,pending", limit: MAX_SAMPLE_TASKS }),
    get("tasks", { where, blocked: true, limit: MAX_SAMPLE_TASKS }),
    getPage("instances", { brief: true, limit: MAX_CHECKED_INSTANCES }),
    isSiteLimited() ? [] : get("admissions"),
  ]);
  return { workers, offline, tasks, unhealthy, stuck: [...stuck, ...blocked], instances, admissions };
}

/** @param {import("../app.js").ViewProps} props */
export function Overview({ query: { where, by }, contact }) {
  const fleet = useLive(() => loadFleet(where), [where]);
  return html`
    <${Heading} title="Overview"><${SelectorBox} /><//>
    ${renderLive(fleet, (data) => html`<${Totals} fleet=${data} cluster=${contact.data?.cluster} where=${where} />`)}
    <div class="columns">
      <div>
        <${Panel} title="Needs attention" id="problems">
          ${renderLive(fleet, (data) => html`<${Problems} fleet=${data} contact=${contact} stale=${fleet.stale} where=${where} />`)}
        <//>
        <${Groups} where=${where} by=${by} />
      </div>
      <div>
        <${Panel} title="Instances" tools=${html`<a href=${link("instances", "", { where })}>All instances</a>`}>
          ${renderLive(fleet, ({ instances, tasks }) => {
            const problems = (/** @type {Instance} */ item) => problemCount(tasks.states?.[item.instance] ?? {}) + item.pending + (item.failed_changes?.count ?? 0);
            const listed = instances.items.filter((item) => item.wanted !== "stopped").sort((a, b) => problems(b) - problems(a));
            return instanceTable(listed.slice(0, MAX_LISTED_INSTANCES), tasks, { where, brief: true });
          })}
        <//>
        <${RecentEvents} where=${where} />
      </div>
    </div>`;
}

/** @param {Counts[]} all */
function mergeCounts(all) {
  /** @type {Counts} */
  const sums = {};
  for (const [state, count] of all.flatMap(Object.entries)) sums[state] = (sums[state] ?? 0) + count;
  return sums;
}

/** @param {Counts} counts Scheduled and completed tasks are not expected to be running. */
const expectedTotal = (counts) => total(counts) - (counts.scheduled ?? 0) - (counts.complete ?? 0);

/** @param {{fleet: Fleet, cluster?: ClusterStatus, where?: string}} props */
function Totals({ fleet, cluster, where }) {
  /** @type {(title: string, counts: Counts, good: string, href: (state: string) => string) => unknown} */
  const card = (title, counts, healthyState, href) => html`
    <section class="panel total">
      <h2>${title}</h2>
      <p class="figure"><strong>${formatNumber(counts[healthyState] ?? 0)}</strong> of ${formatNumber(expectedTotal(counts))} ${healthyState}</p>
      <${Bar} counts=${counts} /><${Legend} counts=${counts} href=${href} />
    </section>`;
  const controls = cluster && mergeCounts(cluster.members.map((member) => ({ [memberState(member, cluster.quorum)]: 1 })));
  return html`
    <div class="totals">
      ${card("Workers", fleet.workers.counts, "ready", (state) =>
        link("nodes", "", { where: allOf(where, "role=worker", state === "unknown" ? "" : `state=${state}`) }))}
      ${card("Tasks", mergeCounts(Object.values(fleet.tasks.states ?? {})), "running", (state) => link("tasks", "", { where, state }))}
      ${controls && card("Control nodes", controls, "connected", () => link("control"))}
    </div>`;
}

/**
 * @param {string} [where]
 * @param {string} [selectedLabel]
 * @returns {Promise<{labels: string[], by?: string, groups?: Summary}>}
 */
async function loadGroups(where, selectedLabel) {
  const workers = allOf(where, "role=worker");
  /** @type {Summary} */
  const { counts } = await get("summary/nodes", { where: workers, by: "labels", limit: 30 });
  const labels = Object.keys(counts).sort((a, b) => counts[b] - counts[a]);
  const by = selectedLabel ?? DEFAULT_GROUP_LABELS.find((name) => labels.includes(name)) ?? labels.at(0);
  const groups = await get("summary/nodes", { where: workers, by: by ? `label:${by}` : "version", states: true, limit: MAX_GROUPS });
  return { labels, by, groups };
}

/** @param {{where?: string, by?: string}} props */
function Groups({ where, by: selectedLabel }) {
  const live = useLive(() => loadGroups(where, selectedLabel), [where, selectedLabel]);
  const { labels = [], by = selectedLabel } = live.data ?? {};
  const options = by && [...new Set([by, ...labels])].sort().map((name) => [name, name]);
  const labelSelect = options && html`<${Select} label="Group by" value=${by} options=${options} onChange=${(/** @type {string} */ by) => setQuery({ by })} />`;
  const tile = (/** @type {[string, Counts]} */ [value, counts]) => html`
    <li key=${value}>
      <a class=${problemCount(counts) ? "tile has-problems" : "tile"} href=${link("nodes", "", { where: allOf(where, by ? hasLabel(by, value) : `version=${value}`) })}>
        <strong>${!by ? `Version ${value}` : value === "true" ? by : value || `no ${by}`}</strong>
        <${Bar} counts=${counts} /><${Legend} counts=${counts} />
      </a>
    </li>`;
  return html`
    <${Panel} title="Fleet" id="fleet" tools=${labelSelect}>
      ${renderLive(live, ({ groups }) => {
        const sorted = Object.entries(groups?.states ?? {}).sort(
          ([a, first], [b, second]) => problemCount(second) - problemCount(first) || a.localeCompare(b, "en", { numeric: true }));
        if (!sorted.length) {
          return where ? html`<${Note}>No worker matches.<//>`
            : html`<${Note}>No workers yet. To add one: <code>longshore token create NAME --scope join</code><//>`;
        }
        return html`
          <ul class="tiles">${sorted.map(tile)}</ul>
          ${groups?.omitted && html`<${Note}>And ${formatCount(groups.omitted, "more group")}, none with more workers offline. Filter to see them.<//>`}
          ${!by && html`<${Note}>Label workers to group them: <code>longshore node label NODE site=berlin</code><//>`}`;
      })}
    <//>`;
}
