// Services: which tasks serve and use each one, and by which path.

import { get, getPage, isFiltered } from "../api.js";
import { formatNumber, formatSize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, PAGE_SIZE, Pager, Panel, chips, definitionList, detail, renderLive, table } from "../parts.js";
import { link } from "../route.js";
import { SelectorBox } from "../selector.js";
import { State } from "../states.js";

/** @import { ProviderTask, Service, ServiceDetails, ServiceTraffic, ServiceUsage, UserTask, UsingInstance } from "api" */
/** @import { Live } from "../live.js" */

/** Nearest first. */
const PATHS = ["local", "direct", "relay"];
const MAX_LISTED_INSTANCES = 5;

/** @param {ServiceUsage} usage */
const formatPaths = ({ paths }) => PATHS.filter((path) => paths[path]).map((path) => `${formatNumber(paths[path])} ${path}`).join(", ");

/** @param {ServiceTraffic} traffic */
const formatBytes = (traffic) => `${formatSize(traffic.bytes_sent)} / ${formatSize(traffic.bytes_received)}`;

/**
 * @param {Service} service
 * @param {string} [where]
 */
function providerState({ declared, provider_count: total, ready_count: ready, user_count: users }, where) {
  if (!declared) return html`<${State} tone="bad">not declared<//>`;
  // A filter or a site token may hide the providers that these users reach.
  if (!total && isFiltered(where)) return html`<${State} tone="idle">none on these workers<//>`;
  if (!total) return html`<${State} tone=${users ? "warn" : "idle"}>none<//>`;
  return html`<${State} tone=${ready === total ? "ok" : ready ? "warn" : "bad"}>${formatNumber(ready)} of ${formatNumber(total)} ready<//>`;
}

/**
 * Summarizes how one instance uses a service.
 * @param {Service} service
 * @param {UsingInstance} user
 */
function instanceUsage({ declared, allow }, user) {
  const isDenied = declared && !allow.includes(user.app);
  const failing = isDenied ? "permission denied" : user.failing_count > 0 && `${formatNumber(user.failing_count)} failing`;
  const paths = formatPaths(user);
  const offline = user.offline_count > 0 && `${formatNumber(user.offline_count)} offline`;
  const text = [paths, offline, failing].filter(Boolean).join(", ") || "no path";
  return html`<div key=${user.instance}><${State} tone=${failing ? "bad" : paths && !offline ? "ok" : "warn"}>${user.instance}: ${text}<//></div>`;
}

/**
 * @param {Service} service
 * @param {string} [where]
 */
function usedBy(service, where) {
  if (!service.used_by.length) return html`<span class="muted">${isFiltered(where) ? "none on these workers" : "nobody"}</span>`;
  const failingFirst = [...service.used_by].sort((a, b) => b.failing_count - a.failing_count);
  const more = failingFirst.length - MAX_LISTED_INSTANCES;
  return html`
    ${failingFirst.slice(0, MAX_LISTED_INSTANCES).map((user) => instanceUsage(service, user))}
    ${detail(more > 0 ? `and ${formatNumber(more)} more` : "")}`;
}

/** @param {import("../app.js").ViewProps} props */
export function Services({ query: { where, after } }) {
  /** @type {Live<import("../api.js").Page<Service>>} */
  const live = useLive(() => getPage("services", { where, after, limit: PAGE_SIZE }), [where, after]);
  const empty = isFiltered(where) ? "No task on these workers serves or uses a service." : html`No services. A flow declares them with <code>serves</code> and <code>uses</code>.`;
  return html`
    <${Heading} title="Services"><${SelectorBox} /><//>
    <${Panel} title="All services" id="services">
      ${renderLive(live, ({ items, next }) => html`
        ${table(items, { key: (item) => item.service, empty }, [
          ["Name", (item) => html`<a href=${link("services", item.service, { where })}>${item.service}</a>`],
          ["Providers", (item) => providerState(item, where)],
          ["Used by", (item) => usedBy(item, where)],
          ["Open", (item) => formatNumber(item.open), "number wide"],
          ["Connections", (item) => formatNumber(item.connections), "number wide"],
          ["Sent / received", formatBytes, "number wide"],
        ])}
        <${Pager} next=${next} />`)}
    <//>`;
}

/** @param {ProviderTask | UserTask} task */
const taskLink = ({ instance, task }) => html`<a href=${link("instances", instance, { task })}>${task}</a>`;

/** @param {ProviderTask | UserTask} task */
const workerLink = ({ node, node_name: name, site }) => html`<a href=${link("nodes", node)}>${name}</a>${detail(site && `site ${site}`)}`;

/** @param {UserTask} user */
function userPath({ failure, offline, problem, path, path_reason: pathReason }) {
  if (failure) return html`<${State} tone="bad">failing<//>${detail(failure.detail)}`;
  if (problem) return html`<${State} tone="warn">${offline ? "offline" : "no path"}<//>${detail(problem)}`;
  return html`<${State} tone=${path === "relay" ? "busy" : "ok"}>${path}<//>${detail(pathReason && `Needs the control nodes: ${pathReason}`)}`;
}

/**
 * @param {unknown[]} listed
 * @param {number} total
 */
const omittedNote = (listed, total) => total > listed.length && html`
  <${Note}>And ${formatNumber(total - listed.length)} more. Tasks with a problem come first; filter by worker to see others.<//>`;

/** @param {import("../app.js").ViewProps} props */
export function ServiceView({ name, query: { where } }) {
  const [app = "", ...rest] = name.split("/");
  const path = `apps/${encodeURIComponent(app)}/services/${encodeURIComponent(rest.join("/"))}`;
  /** @type {Live<ServiceDetails>} */
  const live = useLive(() => get(path, { where, limit: PAGE_SIZE }), [name, where]);
  const empty = (/** @type {string} */ verb) => (isFiltered(where) ? "None on these workers." : `No task ${verb} this service.`);
  return html`
    <${Heading} title=${name} parent=${["Services", link("services", "", { where })]}><${SelectorBox} /><//>
    ${renderLive(live, (service) => html`
      <div class="columns">
        <${Panel} title="Providers" id="providers">
          ${table(service.providers, { key: (task) => task.task, empty: empty("serves") }, [
            ["Task", taskLink],
            ["Worker", workerLink],
            ["State", (task) => html`<${State} tone=${task.ready ? "ok" : "warn"}>${task.ready ? "ready" : "not ready"}<//>${detail(task.reason)}`],
            ["Version", (task) => task.version, "number wide"],
          ])}
          ${omittedNote(service.providers, service.provider_count)}
        <//>
        <${Panel} title="Details">
          ${definitionList([
            ["Allowed apps", service.declared ? chips(service.allow.join(", ")) : "None: no app declares this service"],
            ["Paths", formatPaths(service)],
            ["Connections", `${formatNumber(service.open)} open, ${formatNumber(service.connections)} in total, ${formatNumber(service.failures)} failed`],
            ["Sent / received", formatBytes(service)],
          ])}
        <//>
      </div>
      <${Panel} title="Users" id="users">
        ${table(service.users, { key: (user) => `${user.task}/${user.name}`, empty: empty("uses") }, [
          ["Task", taskLink],
          ["Worker", workerLink],
          ["Reach", (user) => user.reach, "wide"],
          ["Path", userPath],
          ["Open", (user) => formatNumber(user.open), "number wide"],
          ["Connections", (user) => formatNumber(user.connections), "number wide"],
          ["Failed", (user) => formatNumber(user.failures), "number wide"],
          ["Sent / received", formatBytes, "number wide"],
        ])}
        ${omittedNote(service.users, service.user_count)}
      <//>`)}`;
}
