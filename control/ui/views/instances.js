// The list of instances.

import { get, getPage, isSiteLimited } from "../api.js";
import { loadStatus } from "../connection.js";
import { formatNumber } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE_SIZE, Pager, Panel, advice, detail, relativeTime, renderLive, table } from "../parts.js";
import { link } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, Legend, State, severityTone, tallyOf, total } from "../states.js";
import { describeBacklog } from "./delivery.js";
import { describePlacement } from "./placement.js";
import { MAX_PROBLEMS, describeKind, problemsOfInstance } from "./problems.js";
import { currentRollouts } from "./rollout.js";

/** @import { Instance, Status, Summary } from "api" */

/** @param {import("../app.js").ViewProps} props */
export function Instances({ query: { where, after } }) {
  const live = useLive(() => Promise.all([
    getPage("instances", { after, limit: PAGE_SIZE, brief: true }),
    get("summary/tasks", { where, by: "instance", states: true, problems: true }),
    loadStatus({ where, limit: MAX_PROBLEMS }),
  ]), [where, after]);
  return html`
    <${Heading} title="Instances"><${SelectorBox} /><//>
    <${Panel} title=${where ? "With their tasks on matching workers" : "Started flows"}>
      ${renderLive(live, ([{ items, next }, tasks, status]) => html`${instanceTable(items, tasks, { status, where })}<${Pager} next=${next} />`)}
    <//>`;
}

/** @param {Instance} instance */
function version(instance) {
  const rollout = currentRollouts(instance).find(({ state }) => state !== "complete");
  if (!rollout) return instance.version;
  const target = rollout.kind === "secrets" ? `${instance.version}, secrets` : rollout.to === instance.version ? `${rollout.to}, update` : `to ${rollout.to}`;
  const [tone, text] = rollout.state === "failed" ? ["bad", "failed"]
    : rollout.state === "held" ? ["warn", "waiting for promotion"]
    : rollout.waiting_for_window ? ["idle", "waiting for window"]
    : ["busy", `${formatNumber(rollout.ready)} of ${formatNumber(rollout.tasks)}`];
  return html`<${State} tone=${tone}>${target}<//>${detail(text)}`;
}

/**
 * @param {Instance[]} instances
 * @param {Summary} tasks Grouped by instance, with states.
 * @param {{status?: Status, where?: string, brief?: boolean}} options
 */
export function instanceTable(instances, tasks, { status, where, brief }) {
  const empty = isSiteLimited() ? "Nothing runs on these workers."
    : html`Nothing is running. ${advice("operate", "Deploy an app, then: `longshore flow start APP`")}`;
  const counts = (/** @type {Instance} */ { instance, wanted, delivery }) => {
    const tally = tallyOf(tasks, instance);
    const problems = status ? problemsOfInstance(status, instance) : [];
    const backlog = describeBacklog(delivery ?? {});
    return html`
      ${total(tally.counts) ? html`<${Bar} ...${tally} /><${Legend} ...${tally} />` : html`<span class="muted">${wanted === "stopped" ? "stopped" : "none"}</span>`}
      ${problems.map(({ kind, count, severity }) => html`<div><${State} tone=${severityTone(severity)}>${describeKind(kind, count)}<//></div>`)}
      ${backlog && detail(`backlog ${backlog}`)}`;
  };
  return table(instances, { key: (row) => row.instance, empty }, [
    ["Name", (row) => html`<a href=${link("instances", row.instance, { where })}>${row.instance}</a>`],
    !brief && ["Flow", (row) => `${row.app}/${row.flow}`, "wide"],
    ["Version", version],
    !brief && ["Runs on", (row) => html`${describePlacement(row)} ${row.where && html`where <code>${row.where}</code>`}`, "wide"],
    !brief && ["Wanted", (row) => row.wanted, "wide"],
    ["Tasks", counts, "counts"],
    !brief && ["Started", (row) => relativeTime(row.started), "wide"],
  ]);
}
