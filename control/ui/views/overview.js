// The first screen: what is wrong now. The server does all the counting, so its cost in bytes does not grow with the fleet.

import { get, getPage, isLimited } from "../api.js";
import { count, number } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Choice, Heading, Note, Panel, loaded } from "../parts.js";
import { link, setQuery } from "../route.js";
import { SelectorBox, allOf, hasLabel } from "../selector.js";
import { Bar, Legend, total, trouble } from "../states.js";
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
 * @property {Page<Node>} away
 * @property {Summary} tasks By instance, with states.
 * @property {Summary} unhealthy Tasks, by instance.
 * @property {Task[]} stuck A few tasks that do not run, for their reasons.
 * @property {Page<Instance>} instances
 * @property {Admission[]} admissions
 */

const GROUPS = 48;
const NAMED_WORKERS = 5;
const EXAMPLES = 20;
const CHECKED_INSTANCES = 100;
const LISTED_INSTANCES = 8;
/** Labels to group by unless the operator picks one, best first. Without them the most common label is used. */
const USUAL = ["site", "dc", "datacenter", "region", "zone", "location"];

/**
 * @param {string} [where]
 * @returns {Promise<Fleet>}
 */
async function loadFleet(where) {
  const [workers, away, tasks, unhealthy, stuck, instances, admissions] = await Promise.all([
    get("summary/nodes", { where: allOf(where, "role=worker") }),
    getPage("nodes", { where: allOf(where, "role=worker && state=not_connected"), limit: NAMED_WORKERS }),
    get("summary/tasks", { where, by: "instance", states: true }),
    get("summary/tasks", { where, by: "instance", unhealthy: true }),
    get("tasks", { where, state: "failed,pending", limit: EXAMPLES }),
    getPage("instances", { brief: true, limit: CHECKED_INSTANCES }),
    isLimited() ? [] : get("admissions"),
  ]);
  return { workers, away, tasks, unhealthy, stuck, instances, admissions };
}

/** @param {import("../app.js").ViewProps} props */
export function Overview({ query: { where, by }, contact }) {
  const fleet = useLive(() => loadFleet(where), [where]);
  return html`
    <${Heading} title="Overview"><${SelectorBox} /><//>
    ${loaded(fleet, (data) => html`<${Totals} fleet=${data} cluster=${contact.data?.cluster} where=${where} />`)}
    <div class="columns">
      <div>
        <${Panel} title="Needs attention" id="problems">
          ${loaded(fleet, (data) => html`<${Problems} fleet=${data} contact=${contact} stale=${fleet.stale} where=${where} />`)}
        <//>
        <${Groups} where=${where} by=${by} />
      </div>
      <div>
        <${Panel} title="Instances" tools=${html`<a href=${link("instances", "", { where })}>All instances</a>`}>
          ${loaded(fleet, ({ instances, tasks }) => {
            const bad = (/** @type {Instance} */ each) => trouble(tasks.states?.[each.instance] ?? {}) + each.pending;
            const listed = instances.items.filter((each) => each.wanted !== "stopped").sort((a, b) => bad(b) - bad(a));
            return instanceTable(listed.slice(0, LISTED_INSTANCES), tasks, { where, brief: true });
          })}
        <//>
        <${RecentEvents} where=${where} />
      </div>
    </div>`;
}

/** @param {Counts[]} all */
function sum(all) {
  /** @type {Counts} */
  const sums = {};
  for (const [state, each] of all.flatMap(Object.entries)) sums[state] = (sums[state] ?? 0) + each;
  return sums;
}

/** @param {Counts} counts A task that waits for its schedule, or has done its work, is not meant to run now. */
const expected = (counts) => total(counts) - (counts.scheduled ?? 0) - (counts.complete ?? 0);

/** @param {{fleet: Fleet, cluster?: ClusterStatus, where?: string}} props */
function Totals({ fleet, cluster, where }) {
  /** @type {(title: string, counts: Counts, good: string, href: (state: string) => string) => unknown} */
  const card = (title, counts, good, href) => html`
    <section class="panel total">
      <h2>${title}</h2>
      <p class="figure"><strong>${number(counts[good] ?? 0)}</strong> of ${number(expected(counts))} ${good}</p>
      <${Bar} counts=${counts} /><${Legend} counts=${counts} href=${href} />
    </section>`;
  const controls = cluster && sum(cluster.members.map((member) => ({ [memberState(member, cluster.quorum)]: 1 })));
  return html`
    <div class="totals">
      ${card("Workers", fleet.workers.counts, "ready", (state) =>
        link("nodes", "", { where: allOf(where, "role=worker", state === "unknown" ? "" : `state=${state}`) }))}
      ${card("Tasks", sum(Object.values(fleet.tasks.states ?? {})), "running", (state) => link("tasks", "", { where, state }))}
      ${controls && card("Control nodes", controls, "connected", () => link("control"))}
    </div>`;
}

/**
 * @param {string} [where]
 * @param {string} [wanted]
 * @returns {Promise<{labels: string[], by?: string, groups?: Summary}>}
 */
async function loadGroups(where, wanted) {
  const workers = allOf(where, "role=worker");
  /** @type {Summary} */
  const { counts } = await get("summary/nodes", { where: workers, by: "labels", limit: 30 });
  const labels = Object.keys(counts).sort((a, b) => counts[b] - counts[a]);
  const by = wanted ?? USUAL.find((name) => labels.includes(name)) ?? labels.at(0);
  const groups = await get("summary/nodes", { where: workers, by: by ? `label:${by}` : "version", states: true, limit: GROUPS });
  return { labels, by, groups };
}

/** @param {{where?: string, by?: string}} props */
function Groups({ where, by: wanted }) {
  const live = useLive(() => loadGroups(where, wanted), [where, wanted]);
  const { labels = [], by = wanted } = live.data ?? {};
  const options = by && [...new Set([by, ...labels])].sort().map((name) => [name, name]);
  const choice = options && html`<${Choice} label="Group by" value=${by} options=${options} onChange=${(/** @type {string} */ by) => setQuery({ by })} />`;
  const tile = (/** @type {[string, Counts]} */ [value, counts]) => html`
    <li key=${value}>
      <a class=${trouble(counts) ? "tile troubled" : "tile"} href=${link("nodes", "", { where: allOf(where, by ? hasLabel(by, value) : `version=${value}`) })}>
        <strong>${!by ? `Version ${value}` : value === "true" ? by : value || `no ${by}`}</strong>
        <${Bar} counts=${counts} /><${Legend} counts=${counts} />
      </a>
    </li>`;
  return html`
    <${Panel} title="Fleet" id="fleet" tools=${choice}>
      ${loaded(live, ({ groups }) => {
        const sorted = Object.entries(groups?.states ?? {}).sort(
          ([a, first], [b, second]) => trouble(second) - trouble(first) || a.localeCompare(b, "en", { numeric: true }));
        if (!sorted.length) {
          return where ? html`<${Note}>No worker matches.<//>`
            : html`<${Note}>No workers yet. To add one: <code>longshore token create NAME --scope join</code><//>`;
        }
        return html`
          <ul class="tiles">${sorted.map(tile)}</ul>
          ${groups?.omitted && html`<${Note}>And ${count(groups.omitted, "more group")}, none with more workers offline. Filter to see them.<//>`}
          ${!by && html`<${Note}>Label workers to group them: <code>longshore node label NODE site=berlin</code><//>`}`;
      })}
    <//>`;
}
