// A node's labels and where each comes from. A change shows the server's dry run before it can be confirmed.

import { useRef, useState } from "preact/hooks";
import { Action, requestConfirmation, warningList } from "../actions.js";
import { hasScope, isSiteLimited, queryString, write } from "../api.js";
import { html } from "../html.js";
import { Panel, definitionList, detail, submitHandler, table } from "../parts.js";
import { isOffline } from "../states.js";
import { secretChanges, workerList } from "./plans.js";

/** @import { InstancePlan, Node } from "api" */
/** @typedef {Record<string, string | true | null>} Changes `true` sets a label without a value, and `null` removes it. */

/** @param {string} labels A comma-separated list. */
const splitLabels = (labels) => labels.split(",").map((label) => label.trim()).filter(Boolean);

/** @param {string} labels */
const byName = (labels) => new Map(splitLabels(labels).map((label) => [label.split(/[=;]/)[0], label]));

/**
 * @param {string} label
 * @returns {[string, string | true]}
 */
function parseLabel(label) {
  const [name, ...value] = label.split("=");
  return [name.trim(), value.length ? value.join("=").trim() : true];
}

/**
 * Catches the CLI's syntax, which the server would accept as odd labels. Returns an error message, or "".
 * @param {string[]} labels
 */
function checkLabels(labels) {
  if (!labels.length || labels.some((label) => /\s/.test(parseLabel(label)[0]) || /=.*\s\S+=/.test(label))) {
    return "Separate labels with commas, such as: site=berlin, gpu";
  }
  return labels.some((label) => /^[^=]*-$/.test(label)) ? "To remove a label, use its Remove button." : "";
}

/** @param {InstancePlan} plan */
const instancePlan = (plan) => definitionList([
  ["Instance", html`<strong>${plan.instance}</strong>`],
  ["Ends", workerList(plan.end)],
  ["Starts", workerList(plan.start)],
  ["Restarts", workerList(plan.restart)],
  ["May restart", workerList(plan.may_restart ?? [])],
  ["Secrets", secretChanges(plan)],
  ["Cut off from", Object.entries(plan.separated ?? {}).map(([service, workers]) => `${service} (on ${workers.join(", ")})`).join("; ")],
]);

/**
 * @param {Node} node
 * @param {Changes} labels
 */
function labelChange(node, labels) {
  // Only its name addresses both roles of a machine.
  const target = node.other_role && !node.same_name.length ? node.name : node.id;
  /** @returns {Promise<InstancePlan[]>} */
  const dryRun = async () => (await write("POST", `plans/labels${queryString({ node: target })}`, { labels })).plan;
  const effects = (/** @type {InstancePlan[]} */ plans) => JSON.stringify(plans.map((plan) => ({ ...plan, unchanged: 0 })));
  return {
    async preview() {
      const plans = await dryRun();
      const content = html`
        ${plans.length ? plans.map(instancePlan) : html`<p>No task starts, ends or restarts.</p>`}
        ${warningList(plans.flatMap((plan) => plan.warnings ?? []))}
        ${isOffline(node.state) && html`<p class="error">${node.name} is offline: its tasks change when it reconnects.</p>`}`;
      return { content, isCurrent: async () => effects(await dryRun()) === effects(plans) };
    },
    run: () => write("PATCH", `nodes/${encodeURIComponent(target)}`, { labels }).then(() => `Changed the labels of ${node.name}.`),
  };
}

/** @param {{node: Node}} props */
function SetLabels({ node }) {
  const form = useRef(/** @type {HTMLFormElement | null} */ (null));
  const [error, setError] = useState("");
  const handleSubmit = submitHandler((fields) => {
    const labels = splitLabels(fields.labels);
    const message = checkLabels(labels);
    setError(message);
    if (message) return;
    const change = labelChange(node, Object.fromEntries(labels.map(parseLabel)));
    const run = async () => {
      const result = await change.run();
      form.current?.reset();
      return result;
    };
    requestConfirmation({ label: "Set", title: `Set ${labels.join(", ")} on ${node.name}?`, preview: change.preview, run });
  });
  return html`
    <form class="row" ref=${form} onSubmit=${handleSubmit}>
      <input name="labels" class="code" required aria-label="Labels to add or change" placeholder="Add or change: rack=7, gpu"
        autocomplete="off" autocapitalize="off" spellcheck=${false} />
      <button>Set</button>
    </form>
    ${error && html`<p class="note error" role="alert">${error}</p>`}`;
}

/** @param {{node: Node}} props */
export function Labels({ node }) {
  const assigned = byName(node.labels_set);
  const configured = byName(node.labels_configured);
  const isEditable = hasScope("operate") && !isSiteLimited();
  const source = (/** @type {string} */ name) =>
    (assigned.has(name) ? html`cluster${configured.has(name) && html`<div class="detail">overrides ${configured.get(name)}</div>`}` : "node's configuration");
  const removeButton = (/** @type {[string, string]} */ [name, label]) => assigned.has(name) && html`
    <${Action} label="Remove" destructive title="Remove ${label} from ${node.name}?" ...${labelChange(node, { [name]: null })}>
      ${configured.has(name) && html`<p>The configured label <code>${configured.get(name)}</code> applies again.</p>`}
    <//>`;
  return html`
    <${Panel} title="Labels" id="labels">
      ${table([...byName(node.labels)], { key: ([name]) => name, empty: "No labels." }, [
        ["Label", ([, label]) => html`<code>${label}</code>`],
        ["Set by", ([name]) => html`${source(name)}${name === "site" && !assigned.has(name) && detail("not trusted for secrets or site tokens")}`],
        isEditable && assigned.size > 0 && ["Actions", removeButton, "actions"],
      ])}
      ${isEditable && html`<${SetLabels} node=${node} />`}
    <//>`;
}
