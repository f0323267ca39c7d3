// The list of instances.

import { get, getPage } from "../api.js";
import { count, number } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE, Pager, Panel, detail, loaded, table, when } from "../parts.js";
import { link } from "../route.js";
import { SelectorBox } from "../selector.js";
import { Bar, Legend, State, total } from "../states.js";

/** @import { Instance, Summary } from "api" */

/** @param {import("../app.js").ViewProps} props */
export function Instances({ query: { where, after } }) {
  const live = useLive(
    () => Promise.all([getPage("instances", { after, limit: PAGE, brief: true }), get("summary/tasks", { where, by: "instance", states: true })]),
    [where, after],
  );
  return html`
    <${Heading} title="Instances"><${SelectorBox} /><//>
    <${Panel} title=${where ? "With their tasks on matching workers" : "Started flows"}>
      ${loaded(live, ([{ items, next }, tasks]) => html`${instanceTable(items, tasks, { where })}<${Pager} next=${next} />`)}
    <//>`;
}

/** @param {Instance} instance */
function version({ version, upgrade, wanted }) {
  if (!upgrade || upgrade.state === "complete" || wanted === "stopped") return version;
  const text = upgrade.state === "failed" ? "failed" : `${number(upgrade.ready)} of ${number(upgrade.tasks)}`;
  return html`<${State} tone=${upgrade.state === "failed" ? "bad" : "busy"}>${upgrade.to === version ? `${version}, update` : `to ${upgrade.to}`}<//>${detail(text)}`;
}

/**
 * @param {Instance[]} instances
 * @param {Summary} tasks By instance, with states.
 * @param {{where?: string, brief?: boolean}} options
 */
export function instanceTable(instances, tasks, { where, brief }) {
  const states = new Map(Object.entries(tasks.states ?? {}));
  const empty = html`Nothing runs. Deploy an app, then: <code>longshore flow start APP</code>`;
  const counts = (/** @type {Instance} */ { instance, wanted, pending }) => {
    const each = states.get(instance) ?? {};
    return html`
      ${total(each) ? html`<${Bar} counts=${each} /><${Legend} counts=${each} />` : html`<span class="muted">${wanted === "stopped" ? "stopped" : "none"}</span>`}
      ${pending > 0 && html`<div><${State} tone="warn">${count(pending, "task")} without a worker<//></div>`}`;
  };
  return table(instances, { key: (each) => each.instance, empty }, [
    ["Name", (each) => html`<a href=${link("instances", each.instance, { where })}>${each.instance}</a>`],
    !brief && ["Flow", (each) => `${each.app}/${each.flow}`, "wide"],
    ["Version", version],
    !brief && ["Runs on", (each) => html`${each.on} ${each.where && html`<code>${each.where}</code>`}`, "wide"],
    !brief && ["Wanted", (each) => each.wanted, "wide"],
    ["Tasks", counts, "counts"],
    !brief && ["Started", (each) => when(each.started), "wide"],
  ]);
}
