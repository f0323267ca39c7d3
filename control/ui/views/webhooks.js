// The states of webhooks. The API never returns their URLs.

import { get } from "../api.js";
import { formatAgo, formatDuration, formatNumber } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Panel, advice, chips, detail, relativeTime, renderLive, table } from "../parts.js";
import { State } from "../states.js";

/** @import { Webhook } from "api" */

/** @param {Webhook} webhook */
function webhookState({ name, error, failing_since: failingSince, stopped_since: stoppedSince, last_delivered: lastSent }) {
  if (stoppedSince) {
    return html`<${State} tone="bad">stopped<//>${detail(`The receiver responded with status 410. To resume: \`longshore webhook test ${name}\``)}`;
  }
  if (failingSince) return html`<${State} tone="bad">failing for ${formatDuration(Date.now() - failingSince)}<//>${detail(error)}`;
  return lastSent ? html`<${State} tone="ok">sending<//>` : html`<${State} tone="idle">nothing sent yet<//>`;
}

export function Webhooks() {
  /** @type {import("../live.js").Live<Webhook[]>} */
  const live = useLive(() => get("webhooks"), []);
  const empty = html`No webhooks. ${advice("admin", "To send alerts to a chat or pager: `longshore webhook add NAME URL`")}`;
  return html`
    <${Heading} title="Webhooks" />
    <${Panel} title="Receivers" id="webhooks" tools=${html`<span class="muted">URLs are never shown</span>`}>
      ${renderLive(live, (webhooks) => table(webhooks, { key: (webhook) => webhook.name, empty }, [
        ["Name", (webhook) => webhook.name, "name"],
        ["State", (webhook) => html`${webhookState(webhook)}${detail(webhook.last_gap ? `Missed events ${formatAgo(webhook.last_gap)}` : "")}`],
        ["Events", (webhook) => chips(webhook.kinds.join(", ")) || "all", "wide"],
        ["Pending", (webhook) => formatNumber(webhook.pending), "number"],
        ["Last sent", (webhook) => relativeTime(webhook.last_delivered) ?? html`<span class="muted">never</span>`, "wide"],
      ]))}
    <//>`;
}
