// The overview of current problems. The server does all the counting, so the responses do not grow with the fleet.

import { currentSession, get, isFiltered, isSiteLimited } from "../api.js";
import { loadStatus } from "../connection.js";
import { formatCount, formatNumber, formatSource } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, Panel, Select, advice, detail, renderLive } from "../parts.js";
import { link, setQuery, withQuery } from "../route.js";
import { SelectorBox, allOf, hasLabel } from "../selector.js";
import { Bar, Legend, State, severityTone, tallyOf, total } from "../states.js";
import { MEMBER_TONES } from "./control.js";
import { RecentEvents } from "./events.js";
import { instanceTable } from "./instances.js";
import { MAX_PROBLEMS, Problems, describeKind, problemsOfInstance } from "./problems.js";

/** @import { Instance, Status, Summary } from "api" */
/** @import { Live } from "../live.js" */
/** @import { Counts, Tally } from "../states.js" */
/**
 * @typedef {object} Fleet
 * @property {Status} status
 * @property {string[]} labels The most common labels of workers.
 * @property {string} by The label that groups the workers.
 * @property {Summary} groups Unlike the groups of `status`, these include healthy ones.
 * @property {boolean} matchesNothing Whether the filter and the session's selector leave no node.
 */

/** With more groups, only those with problems have a tile until the user asks for all. */
const MAX_GROUPS = 64;
const MAX_TILE_VERSIONS = 3;
const MAX_LISTED_PROBLEMS = 8;
const MAX_LOADED_INSTANCES = 100;
const MAX_LISTED_INSTANCES = 8;
/** The default labels to group by, in order of preference. If none exists, the most common label is used. */
const DEFAULT_GROUP_LABELS = ["site", "dc", "datacenter", "region", "zone", "location"];

/** The label that was last found to be the default. */
let defaultLabel = DEFAULT_GROUP_LABELS[0];

/**
 * Loads groups and problems together, so that no group looks healthy while its problems are unknown.
 * @param {import("../route.js").Route["query"]} query
 * @returns {Promise<Fleet>}
 */
async function loadFleet({ where, by: selectedLabel, problems, groups: allGroups }) {
  const workers = allOf(where, "role=worker");
  const loadBy = (/** @type {string} */ by) => Promise.all([
    loadStatus({ where, by, limit: problems ? MAX_PROBLEMS : MAX_LISTED_PROBLEMS }),
    get("summary/nodes", { where: workers, by: `label:${by}`, states: true, problems: true, versions: true, limit: allGroups ? null : MAX_GROUPS }),
  ]);
  // Guessing the label saves a round trip.
  const guess = selectedLabel || defaultLabel;
  const [guessed, { counts }] = await Promise.all([loadBy(guess), get("summary/nodes", { where: workers, by: "labels", limit: 30 })]);
  const labels = Object.keys(counts).sort((a, b) => counts[b] - counts[a]);
  defaultLabel = DEFAULT_GROUP_LABELS.find((name) => labels.includes(name)) ?? labels.at(0) ?? DEFAULT_GROUP_LABELS[0];
  const by = selectedLabel || defaultLabel;
  const [status, groups] = by === guess ? guessed : await loadBy(by);
  const matchesNothing = isFiltered(where) && !groups.total && !(await get("summary/nodes", { where })).total;
  return { status, labels, by, groups, matchesNothing };
}

/** @param {import("../app.js").ViewProps} props */
export function Overview({ query, contact }) {
  const { where } = query;
  const fleet = useLive(() => loadFleet(query), [query]);
  const isCurrent = !fleet.stale && !contact.stale && Boolean(contact.data?.quorum);
  return html`
    <${Heading} title="Overview"><${SelectorBox} /><//>
    <div class="overview">
      ${fleet.data && renderLive({ ...fleet, error: undefined }, ({ status }) => html`<${Totals} status=${status} where=${where} />`)}
      <div class="columns">
        <div>
          <${Panel} title="Needs attention" id="problems" tools=${fleet.error && html`<${State} tone="warn">could not be checked<//>`}>
            ${renderLive(fleet, ({ status, matchesNothing }) => html`
              ${matchesNothing && noMatchWarning(where)}
              ${(!matchesNothing || status.problems.length > 0) && html`
                <${Problems} status=${status} isCurrent=${isCurrent} isExpanded=${Boolean(query.problems)} where=${where} />`}`)}
          <//>
          <${Groups} fleet=${fleet} where=${where} />
        </div>
        <div>
          <${TopInstances} status=${fleet.data?.status} where=${where} />
          <${RecentEvents} where=${where} />
        </div>
      </div>
    </div>`;
}

/** @param {string} [where] */
const noMatchWarning = (where) => html`
  <div class="no-match">
    <${State} tone="warn">No machine matches <code>${allOf(currentSession()?.where ?? "", where)}</code>, so none was checked.<//>
    ${detail(where ? "Correct or clear the filter." : "Your session is limited to this selector. Ask your administrator to check it.")}
  </div>`;

/** @param {{status?: Status, where?: string}} props Instances with problems come first. */
function TopInstances({ status, where }) {
  /** @type {Live<[Instance[], Summary]>} */
  const live = useLive(() => Promise.all([
    get("instances", { brief: true, limit: MAX_LOADED_INSTANCES }),
    get("summary/tasks", { where, by: "instance", states: true, problems: true }),
  ]), [where]);
  const rank = (/** @type {Instance} */ { instance }) => (status && problemsOfInstance(status, instance).length ? 0 : 1);
  return html`
    <${Panel} title="Instances" tools=${html`<a href=${link("instances", "", { where })}>All instances</a>`}>
      ${renderLive(live, ([instances, tasks]) => {
        const listed = instances.filter((item) => item.wanted !== "stopped").sort((a, b) => rank(a) - rank(b));
        return instanceTable(listed.slice(0, MAX_LISTED_INSTANCES), tasks, { status, where, brief: true });
      })}
    <//>`;
}

/** @param {Counts} counts Scheduled and completed tasks are not expected to be running. */
const expectedTotal = (counts) => total(counts) - (counts.scheduled ?? 0) - (counts.complete ?? 0);

/** @param {{status: Status, where?: string}} props */
function Totals({ status, where }) {
  /** @type {(title: string, tally: Tally, good: string, href: (state: string) => string) => unknown} */
  const card = (title, tally, healthyState, href) => {
    const failing = tally.affected?.critical[healthyState] ?? 0;
    return html`
      <section class="panel total">
        <h2>${title}</h2>
        <p class="figure">
          <strong>${formatNumber((tally.counts[healthyState] ?? 0) - failing)}</strong> of ${formatNumber(expectedTotal(tally.counts))} ${failing ? "working" : healthyState}
        </p>
        <${Bar} ...${tally} /><${Legend} ...${tally} href=${href} />
      </section>`;
  };
  return html`
    <div class="totals">
      ${card("Workers", { counts: status.workers, affected: status.affected_workers }, "ready", (state) =>
        link("nodes", "", { where: allOf(where, "role=worker", state === "unknown" ? "" : `state=${state}`) }))}
      ${card("Tasks", { counts: status.tasks, affected: status.affected_tasks }, "running", (state) => link("tasks", "", { where, state }))}
      ${!isSiteLimited() && card("Control nodes", { counts: status.control_nodes, tones: MEMBER_TONES }, "connected", () => link("control"))}
    </div>`;
}

/**
 * Returns a key that sorts `site-9` before `Site-10`. An `Intl.Collator` would delay the first screen.
 * @param {string} text
 */
const naturalKey = (text) => text.normalize("NFD").toLowerCase().replace(/\d+/g, (digits) => digits.padStart(20, "0"));

/**
 * Returns the groups to show, those with the worst problems first.
 * @param {Fleet} fleet
 */
function sortedGroups({ status, groups }) {
  const affected = new Map(Object.entries(status.groups ?? {}));
  // A truncated summary has the largest groups. Sorted by name, they would look like a list with gaps.
  const others = groups.omitted ? [] : Object.keys(groups.counts).filter((value) => !affected.has(value));
  const all = [
    ...[...affected].map(([value, { workers, severity, problems, services = [] }]) => {
      const tally = tallyOf(groups, value);
      // The summary may have left this group out, and then the group's tone stands for all its workers.
      const tones = Object.fromEntries(Object.keys(workers).map((state) => [state, severityTone(severity)]));
      return { value, workers: total(tally.counts) ? tally : { counts: workers, tones }, problems, services, tone: severityTone(severity) };
    }),
    ...others.map((value) => ({ value, workers: tallyOf(groups, value), problems: {}, services: [], tone: "" })),
  ].map((group) => ({ ...group, versions: groups.versions?.[group.value] ?? [], order: naturalKey(group.value) }));
  const rank = (/** @type {{tone: string}} */ { tone }) => ["bad", "warn", ""].indexOf(tone);
  all.sort((a, b) => rank(a) - rank(b) || Number(a.order > b.order) - Number(a.order < b.order));
  return groups.omitted ? all.slice(0, MAX_GROUPS) : all;
}

/** @param {{group: ReturnType<typeof sortedGroups>[number], by: string, where?: string}} props */
function Tile({ group: { value, workers, problems, services, versions, tone }, by, where }) {
  const selector = hasLabel(by, value);
  const query = { where: where === selector ? where : allOf(where, selector) };
  return html`
    <li class="tile ${tone}">
      <a href=${link("nodes", "", query)}>
        <strong>${value === "true" ? by : value || `no ${by}`}</strong>
        <${Bar} ...${workers} /><${Legend} ...${workers} />
        ${versions.slice(0, MAX_TILE_VERSIONS).map(({ app, version, source }) => {
          const text = [`${app} ${version}`, formatSource(source)].filter(Boolean).join(" · ");
          return html`<span class="tile-version" title=${text}>${text}</span>`;
        })}
        ${versions.length > MAX_TILE_VERSIONS && html`<span class="tile-version">and ${versions.length - MAX_TILE_VERSIONS} more</span>`}
      </a>
      ${tone && html`
        <a class="tile-problems" href=${withQuery(query)} onClick=${() => scrollTo(0, 0)}>
          ${Object.entries(problems).map(([kind, count]) => html`<${State} tone=${tone}>${describeKind(kind, count)}<//>`)}
          ${services.map((service) => html`<span class="tile-service">${service}</span>`)}
        </a>`}
    </li>`;
}

/** @param {{fleet: Live<Fleet>, where?: string}} props */
function Groups({ fleet, where }) {
  const { labels = [], by } = fleet.data ?? {};
  const options = [...new Set([by, ...labels])].sort().map((name) => [name, name]);
  const labelSelect = labels.length > 0 && html`<${Select} label="Group by" value=${by} options=${options} onChange=${(/** @type {string} */ by) => setQuery({ by })} />`;
  const labelAdvice = !labels.length && advice("operate", "To group workers, set a label such as `site=berlin` on the page of each.");
  return html`
    <${Panel} title="Fleet" id="fleet" tools=${labelSelect}>
      ${renderLive(fleet, (data) => {
        const groups = sortedGroups(data);
        if (!groups.length && !data.groups.total) {
          return isFiltered(where) ? html`<${Note}>No worker matches.<//>`
            : html`<${Note}>No workers yet. ${advice("admin", "To add one: `longshore token create NAME --scope join`")}<//>`;
        }
        const hidden = data.groups.omitted ? Object.keys(data.groups.counts).length + data.groups.omitted - groups.length : 0;
        const isIncomplete = data.status.problems.some(({ kind }) => kind === "unchecked");
        return html`
          <ul class=${isIncomplete ? "tiles stale" : "tiles"}>${groups.map((group) => html`<${Tile} key=${group.value} group=${group} by=${by} where=${where} />`)}</ul>
          ${hidden > 0 && html`
            <${Note}>${formatCount(hidden, "group")} not shown. Those with problems come first. <a href=${withQuery({ groups: "all" })}>Show all</a><//>`}
          ${labelAdvice && html`<${Note}>${labelAdvice}<//>`}`;
      })}
    <//>`;
}
