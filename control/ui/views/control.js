// The control group.

import { count, duration, number, size } from "../format.js";
import { html } from "../html.js";
import { Heading, Note, Panel, detail, facts, loaded, table, when } from "../parts.js";
import { link } from "../route.js";
import { Meter, State } from "../states.js";

/** @import { ClusterStatus, Member } from "api" */

/**
 * @param {Member} member
 * @param {boolean} quorum Without one, it may be the node that serves this page that is cut off.
 */
export const memberState = (member, quorum) => (member.alive && member.answers !== false ? "connected" : quorum ? "not_connected" : "unknown");

/** @param {import("../app.js").ViewProps} props */
export const Control = ({ contact }) => html`
  <${Heading} title="Control group" />
  ${loaded(contact, ({ cluster }) => !cluster ? html`<${Note}>This session is limited to some workers.<//>` : html`
    <${Panel} title=${count(cluster.members.length, "control node")} id="members">${members(cluster)}<//>
    <div class="columns even">
      <div><${Panel} title="Consensus">${consensus(cluster)}<//></div>
      <div><${Panel} title="Cluster">${about(cluster)}<//></div>
    </div>`)}`;

/** @param {ClusterStatus} cluster */
const members = ({ members, leader, node, quorum }) => table(members, { key: (member) => member.id, empty: "This node has not joined yet." }, [
  ["Name", ({ id, name }) => html`<a href=${link("nodes", id)}>${name ?? id}</a>${detail(id === node ? "serves this page" : "")}`],
  ["State", (member) => html`<${State} state=${memberState(member, quorum)} />${detail(member.disk_short ? "out of disk space" : "")}`],
  ["Role", ({ id, role }) => (id === leader ? html`<span class="tag">leader</span>` : (role ?? "joining"))],
  ["Lag", ({ lag }) => typeof lag === "number" && number(lag), "number wide"],
  ["Log", ({ log_bytes: bytes }) => typeof bytes === "number" && size(bytes), "number wide"],
  ["Disk", ({ disk_free: free, disk_total: all }) => html`<${Meter} used=${all ? 1 - (free ?? 0) / all : null} />`, "wide"],
  ["Log compacted", ({ snapshot_age_ms: age }) => (typeof age === "number" ? `${duration(age)} ago` : html`<span class="muted">–</span>`), "wide"],
  ["Version", (member) => member.version, "wide"],
  ["Address", (member) => member.address && html`<code class="value">${member.address}</code>`, "wide"],
]);

/** @param {ClusterStatus} cluster */
function consensus(cluster) {
  const voters = cluster.members.filter((member) => member.role === "voter");
  const spare = voters.filter((member) => memberState(member, cluster.quorum) === "connected").length - (Math.floor(voters.length / 2) + 1);
  const target = cluster.voters_wanted;
  const margin = spare > 0 ? `survives the loss of ${count(spare, "voter")}` : "cannot lose a voter";
  return facts([
    ["Quorum", cluster.quorum ? html`<${State} tone=${spare > 0 ? "ok" : "warn"}>yes; ${margin}<//>` : html`<${State} tone="bad">no<//>`],
    ["Leader", cluster.leader_name ?? "none"],
    ["Voters", `${voters.length}${target && target !== voters.length ? `; the target is ${target}` : ""}${cluster.voters_changing ? " (changing)" : ""}`],
    ["Term", number(cluster.term)],
    ["Committed", number(cluster.committed ?? 0)],
  ]);
}

/** @param {ClusterStatus} cluster */
const about = ({ cluster, cluster_id: id, feature_level: level, level_held: held, held_back_by: old, saved_snapshots: backups }) => facts([
  ["Name", cluster],
  ["Id", id && html`<code>${id}</code>`],
  ["Feature level", `${level}${held ? ", held" : ""}${old?.length ? `, held back by ${old.join(", ")}` : ""}`],
  ["Backups", backups ? `every ${duration(backups.every_ms)}, to ${backups.folder}` : "not scheduled on this node"],
  ["Last backup", backups && (backups.failure ? html`<${State} tone="warn">${backups.failure}<//>` : when(backups.taken_ms))],
]);
