// Topics, their partitions, and the lag of their consumer groups.

import { get, getPage } from "../api.js";
import { formatNumber, formatSize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE_SIZE, Pager, Panel, definitionList, detail, renderLive, table } from "../parts.js";
import { link, withQuery } from "../route.js";
import { Meter, State } from "../states.js";
import { Records } from "./records.js";

/** @import { Topic, TopicSummary, TopicUsage } from "api" */
/** @import { Live } from "../live.js" */

/** @param {number | null | undefined} records */
const lag = (records) => typeof records !== "number" ? html`<span class="muted">no groups</span>`
  : html`<${State} tone=${records ? "busy" : "ok"}>${records ? `${formatNumber(records)} behind` : "caught up"}<//>`;

/** @param {import("../app.js").ViewProps} props */
export function Topics({ query: { after } }) {
  /** @type {Live<[import("../api.js").Page<TopicSummary>, TopicUsage]>} */
  const live = useLive(() => Promise.all([getPage("topics", { after, limit: PAGE_SIZE }), get("cluster/topic-quota")]), [after]);
  const usage = live.data?.[1];
  return html`
    <${Heading} title="Topics" />
    <${Panel} title="All topics" id="topics"
      tools=${usage && html`<${Meter} used=${usage.bytes / Math.max(usage.quota, 1)} text="Quota: ${formatSize(usage.bytes)} of ${formatSize(usage.quota)}" />`}>
      ${renderLive(live, ([{ items, next }]) => html`
        ${table(items, { key: (topic) => topic.name, empty: "No topics." }, [
          ["Name", (topic) => html`<a href=${link("topics", topic.name)}>${topic.name}</a>${detail(topic.name === "events" ? "built in, outside the quota" : "")}`],
          ["Largest lag", (topic) => lag(topic.lag)],
          ["Retention", (topic) => topic.keep, "wide"],
          ["Partitions", (topic) => topic.partitions, "number wide"],
          ["Records", (topic) => formatNumber(topic.records), "number"],
          ["Size", (topic) => formatSize(topic.bytes), "number wide"],
        ])}
        <${Pager} next=${next} />`)}
    <//>`;
}

/** @param {import("../app.js").ViewProps} props */
export function TopicView({ name, query }) {
  /** @type {Live<Topic>} */
  const live = useLive(() => get(`topics/${encodeURIComponent(name)}`), [name]);
  return html`
    <${Heading} title=${name} parent=${["Topics", link("topics")]} />
    ${renderLive(live, (topic) => {
      const first = Number(query.after) || 0;
      const selected = topic.offsets[Number(query.partition)];
      const lags = (/** @type {number} */ partition) => topic.groups.map((group) => group.offsets[partition]?.lag ?? 0);
      return html`
        <div class="columns">
          <div>
            <${Panel} title="Consumer groups" id="groups">
              ${table(topic.groups, { key: (group) => group.name, empty: "No group has committed an offset." }, [
                ["Group", (group) => group.name],
                ["Lag", (group) => lag(group.lag)],
                ["Partitions behind", (group) => group.offsets.filter((entry) => entry.lag).length, "number"],
              ])}
            <//>
            <${Records} topic=${name} partition=${selected?.partition} />
          </div>
          <div>
            <${Panel} title="Details">
              ${definitionList([["Retention", topic.keep], ["Records", formatNumber(topic.records)], ["Size", formatSize(topic.bytes)]])}
            <//>
            <${Panel} title="Partitions">
              ${table(topic.offsets.slice(first, first + PAGE_SIZE), { key: (entry) => entry.partition, empty: "None." }, [
                ["Number", ({ partition }) => html`<a href=${withQuery({ partition, after: query.after })}>Partition ${partition}</a>`],
                ["Records", (entry) => formatNumber(entry.records), "number"],
                ["End", (entry) => formatNumber(entry.end), "number"],
                topic.groups.length > 0 && ["Largest lag", (entry) => formatNumber(Math.max(...lags(entry.partition))), "number"],
              ])}
              <${Pager} next=${first + PAGE_SIZE < topic.offsets.length ? first + PAGE_SIZE : null} />
            <//>
          </div>
        </div>`;
    })}`;
}
