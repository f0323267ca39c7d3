// The newest records of a topic, or of one of its partitions.

import { useRef, useState } from "preact/hooks";
import { get, getLines } from "../api.js";
import { formatDateTime, formatKey, formatNumber } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Panel, renderLive, table } from "../parts.js";
import { currentRoute, withQuery } from "../route.js";

/** @import { Record as TopicRecord, Topic } from "api" */
/** @typedef {Topic["offsets"]} Partitions */

const MAX_RECORDS = 10;
const MAX_PREVIEW_CHARS = 300;
/** Keeps a URL below the 8 KiB that proxies allow. */
const MAX_PARTITIONS_PER_READ = 128;

/**
 * Reads the last records of each partition, and returns the newest of them all, newest first.
 * @param {string} path The topic's route.
 * @param {Partitions} partitions
 * @param {number} count How many to read from each.
 * @returns {Promise<TopicRecord[]>}
 */
async function readTails(path, partitions, count) {
  const reads = [];
  for (let first = 0; first < partitions.length; first += MAX_PARTITIONS_PER_READ) {
    const tails = partitions.slice(first, first + MAX_PARTITIONS_PER_READ).map(({ partition, start, end }) => ({ partition, from: Math.max(start, end - count), end }));
    const limit = tails.reduce((sum, { from, end }) => sum + end - from, 0);
    reads.push(getLines(`${path}/records`, { from: tails.map(({ partition, from }) => `${partition}:${from}`).join(), limit }));
  }
  // A read returns records in the order of their appending, which the stable sort keeps for equal times.
  const records = (await Promise.all(reads)).flat().filter((line) => "value" in line).reverse();
  return records.sort((a, b) => b.time_ms - a.time_ms).slice(0, MAX_RECORDS);
}

/**
 * @param {string} path
 * @param {Partitions} partitions
 */
async function readNewest(path, partitions) {
  if (partitions.length <= MAX_RECORDS) return readTails(path, partitions, MAX_RECORDS);
  // Only the partitions with the newest last records can have any of the newest.
  const lastRecords = await readTails(path, partitions, 1);
  return readTails(path, partitions.filter(({ partition }) => lastRecords.some((record) => record.partition === partition)), MAX_RECORDS);
}

/** @param {{record: TopicRecord}} props */
function Value({ record: { value, encoding } }) {
  const [isExpanded, setExpanded] = useState(false);
  if (encoding === "base64") return html`<span class="muted">binary</span>`;
  const isLong = value.length > MAX_PREVIEW_CHARS;
  return html`
    <code class="value">${isLong && !isExpanded ? `${value.slice(0, MAX_PREVIEW_CHARS)}…` : value}</code>
    ${isLong && html` <button aria-expanded=${isExpanded} onClick=${() => setExpanded(!isExpanded)}>${isExpanded ? "Show less" : "Show all"}</button>`}`;
}

/** @param {{topic: string, partition?: number}} props */
export function Records({ topic, partition }) {
  const path = `topics/${encodeURIComponent(topic)}`;
  const isOfAll = partition === undefined;
  // Records can be large, so they are read again only when the offsets have changed.
  const last = useRef({ offsets: "", records: /** @type {TopicRecord[]} */ ([]) });
  const live = useLive(async () => {
    /** @type {Topic} */
    const described = await get(path);
    const partitions = described.offsets.filter((entry) => entry.end > entry.start && (isOfAll || entry.partition === partition));
    const offsets = JSON.stringify(partitions);
    if (offsets !== last.current.offsets) last.current = { offsets, records: await readNewest(path, partitions) };
    return last.current.records;
  }, [topic, partition]);
  const tools = !isOfAll && html`<a href=${withQuery({ partition: "", after: currentRoute().query.after })}>All partitions</a>`;
  return html`
    <${Panel} title=${isOfAll ? "Newest records" : `Newest records of partition ${partition}`} id="records" tools=${tools}>
      ${renderLive(live, (records) => table(records, { key: (record) => `${record.partition}:${record.offset}`, empty: "No records." }, [
        isOfAll && ["Partition", (record) => record.partition, "offset wide"],
        ["Offset", (record) => formatNumber(record.offset), "offset"],
        ["Time", (record) => formatDateTime(record.time), "time wide"],
        ["Key", (record) => record.key && formatKey(record.key)],
        ["Value", (record) => html`<${Value} record=${record} />`],
      ]))}
    <//>`;
}
