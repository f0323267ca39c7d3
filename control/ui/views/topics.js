// Topics, their partitions, and the lag of their consumer groups.

import { get, getLines, getPage } from "../api.js";
import { dateTime, number, size } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE, Pager, Panel, detail, facts, loaded, table } from "../parts.js";
import { link, withQuery } from "../route.js";
import { Meter, State } from "../states.js";

/** @import { Record as TopicRecord, Topic, TopicSummary, TopicUsage } from "api" */
/** @import { Live } from "../live.js" */

const RECORDS = 10;
const PREVIEW = 300;

/** @param {number | null | undefined} records */
const lag = (records) => typeof records !== "number" ? html`<span class="muted">no groups</span>`
  : html`<${State} tone=${records ? "busy" : "ok"}>${records ? `${number(records)} behind` : "caught up"}<//>`;

/** @param {import("../app.js").ViewProps} props */
export function Topics({ query: { after } }) {
  /** @type {Live<[import("../api.js").Page<TopicSummary>, TopicUsage]>} */
  const live = useLive(() => Promise.all([getPage("topics", { after, limit: PAGE }), get("cluster/topic-quota")]), [after]);
  const usage = live.data?.[1];
  return html`
    <${Heading} title="Topics" />
    <${Panel} title="All topics" id="topics"
      tools=${usage && html`<${Meter} used=${usage.bytes / Math.max(usage.quota, 1)} text="Quota: ${size(usage.bytes)} of ${size(usage.quota)}" />`}>
      ${loaded(live, ([{ items, next }]) => html`
        ${table(items, { key: (topic) => topic.name, empty: "No topics." }, [
          ["Name", (topic) => html`<a href=${link("topics", topic.name)}>${topic.name}</a>${detail(topic.name === "events" ? "built in, outside the quota" : "")}`],
          ["Largest lag", (topic) => lag(topic.lag)],
          ["Retention", (topic) => topic.keep, "wide"],
          ["Partitions", (topic) => topic.partitions, "number wide"],
          ["Records", (topic) => number(topic.records), "number"],
          ["Size", (topic) => size(topic.bytes), "number wide"],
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
    ${loaded(live, (topic) => {
      const first = Number(query.after) || 0;
      const shown = topic.offsets[Number(query.partition)] ?? topic.offsets.find((each) => each.records) ?? topic.offsets[0];
      const lags = (/** @type {number} */ partition) => topic.groups.map((group) => group.offsets[partition]?.lag ?? 0);
      return html`
        <div class="columns">
          <div>
            <${Panel} title="Consumer groups" id="groups">
              ${table(topic.groups, { key: (group) => group.name, empty: "No group has committed an offset." }, [
                ["Group", (group) => group.name],
                ["Lag", (group) => lag(group.lag)],
                ["Partitions behind", (group) => group.offsets.filter((each) => each.lag).length, "number"],
              ])}
            <//>
            <${Records} topic=${name} partition=${shown.partition} />
          </div>
          <div>
            <${Panel} title="Details">
              ${facts([["Retention", topic.keep], ["Records", number(topic.records)], ["Size", size(topic.bytes)]])}
            <//>
            <${Panel} title="Partitions">
              ${table(topic.offsets.slice(first, first + PAGE), { key: (each) => each.partition, empty: "None." }, [
                ["Number", ({ partition }) => html`<a href=${withQuery({ partition, after: query.after })}>Partition ${partition}</a>`],
                ["Records", (each) => number(each.records), "number"],
                ["End", (each) => number(each.end), "number"],
                topic.groups.length > 0 && ["Largest lag", (each) => number(Math.max(...lags(each.partition))), "number"],
              ])}
              <${Pager} next=${first + PAGE < topic.offsets.length ? first + PAGE : null} />
            <//>
          </div>
        </div>`;
    })}`;
}

/** @param {{topic: string, partition: number}} props */
function Records({ topic, partition }) {
  const path = `topics/${encodeURIComponent(topic)}`;
  /** @type {Live<TopicRecord[]>} */
  const live = useLive(async () => {
    const { start, end } = (await get(path)).offsets[partition];
    const lines = await getLines(`${path}/records`, { partition, from: Math.max(start, end - RECORDS), limit: RECORDS });
    return lines.filter((line) => "value" in line).reverse();
  }, [topic, partition]);
  const preview = (/** @type {TopicRecord} */ { value, encoding }) => encoding === "base64" ? html`<span class="muted">binary</span>`
    : html`<code class="value">${value.length > PREVIEW ? `${value.slice(0, PREVIEW)}…` : value}</code>`;
  return html`
    <${Panel} title="Newest records of partition ${partition}" id="records">
      ${loaded(live, (records) => table(records, { key: (record) => record.offset, empty: "No records." }, [
        ["Offset", (record) => number(record.offset), "offset"],
        ["Time", (record) => dateTime(record.time), "time wide"],
        ["Key", (record) => record.key],
        ["Value", preview],
      ]))}
    <//>`;
}
