// The states of secrets. The API never returns their values.

import { getPage } from "../api.js";
import { formatCount, formatNames } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, PAGE_SIZE, Pager, Panel, advice, detail, relativeTime, renderLive, table } from "../parts.js";
import { link } from "../route.js";
import { State } from "../states.js";

/** @import { Secret } from "api" */

/** @param {Secret} secret */
function secretState({ key_missing: isKeyMissing, outdated_tasks: outdated, withdrawn_from: withdrawn = [], where }) {
  if (isKeyMissing) return html`<${State} tone="bad">key missing<//>${detail("Run `longshore secret key load`, or store the value again.")}`;
  const withdrawal = withdrawn.length > 0 && detail(`A rollback withdrew this value from ${formatNames(withdrawn)}.`);
  if (!outdated) return withdrawal ? html`<${State} tone="warn">withdrawn<//>${withdrawal}` : html`<${State} tone="ok">up to date<//>`;
  return html`<${State} tone="warn"><a href=${link("tasks", "", { where, state: "outdated" })}>older value in ${formatCount(outdated, "task")}</a><//>${withdrawal}`;
}

/** @param {import("../app.js").ViewProps} props */
export function Secrets({ query: { after } }) {
  /** @type {import("../live.js").Live<import("../api.js").Page<Secret>>} */
  const live = useLive(() => getPage("secrets", { after, limit: PAGE_SIZE }), [after]);
  const empty = html`No secrets. ${advice("operate", "To store one: `longshore secret put APP/NAME`")}`;
  return html`
    <${Heading} title="Secrets" />
    <${Panel} title="By app and name" id="secrets" tools=${html`<span class="muted">Values are never shown</span>`}>
      ${renderLive(live, ({ items, next }) => html`
        ${table(items, { key: ({ app, name, where }) => `${app}/${name} ${where}`, empty }, [
          ["Name", ({ app, name, where }) => html`${app}/${name}${where && html`<div class="detail narrow">${where}</div>`}`, "name"],
          ["For", ({ where }) => (where ? html`<code>${where}</code>` : "the whole app"), "wide"],
          ["State", secretState],
          ["Version", (secret) => secret.version, "number wide"],
          ["Changed", (secret) => relativeTime(secret.updated), "wide"],
        ])}
        <${Pager} next=${next} />`)}
    <//>`;
}
