// Keys: browsing by prefix, and changing one.

import { Action } from "../actions.js";
import { ApiError, get, may, write } from "../api.js";
import { number, size } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, PAGE, Pager, Panel, facts, loaded, submitted, table } from "../parts.js";
import { link, setQuery } from "../route.js";
import { SearchBox } from "../selector.js";

/** @import { Compare, Entry, KeyList, TxnOp } from "api" */
/** @import { Live } from "../live.js" */

const PREVIEW = 120;
/** A page includes the values, which can be large. */
const INTERVAL = 5000;

/**
 * Writes only if the key is as the operator saw it.
 * @param {Compare} condition
 * @param {TxnOp} operation
 */
async function change(condition, operation) {
  const { succeeded } = await write("POST", "kv/txn", { if: [condition], then: [operation] });
  if (!succeeded) throw new ApiError(condition.absent ? "this key exists" : "the key has changed meanwhile", 409, "not_done");
  return `${operation.delete ? "Deleted" : "Saved"} ${condition.key}.`;
}

/** @param {import("../app.js").ViewProps} props */
export function Keys({ query: { key, prefix = "", after } }) {
  return key ? html`<${Key} key=${key} name=${key} />` : html`<${List} prefix=${prefix} after=${after} />`;
}

/** @param {{prefix: string, after?: string}} props */
function List({ prefix, after }) {
  /** @type {Live<KeyList>} */
  const live = useLive(() => get("kv", { prefix, after, limit: PAGE }), [prefix, after], INTERVAL);
  const create = (/** @type {Record<string, string>} */ { key, value }) => change({ key, absent: true }, { put: key, value });
  const preview = (/** @type {Entry} */ { value, encoding }) => encoding === "base64" ? html`<span class="muted">binary</span>`
    : html`<code class="value">${value.length > PREVIEW ? `${value.slice(0, PREVIEW)}…` : value}</code>`;
  return html`
    <${Heading} title="Keys">
      <${SearchBox} name="prefix" label="Prefix" placeholder="Filter by prefix: apps/" value=${prefix} onSubmit=${submitted(setQuery)} />
      <${Action} label="Add key" confirm="Save" title="Add a key" run=${create}>
        <label>Key <input name="key" class="code" required defaultValue=${prefix} /></label>
        <label>Value <textarea name="value" rows="6" /></label>
      <//>
    <//>
    <${Panel} title=${prefix ? `Starting with ${prefix}` : "All keys"} id="keys">
      ${loaded(live, ({ entries, more }) => html`
        ${table(entries, { key: (entry) => entry.key, empty: "No keys." }, [
          ["Key", ({ key }) => html`<a href=${link("keys", "", { key })}>${key}</a>`],
          ["Value", preview],
          ["Revision", (entry) => number(entry.revision), "number wide"],
        ])}
        <${Pager} next=${more ? entries.at(-1)?.key : null} />`)}
    <//>`;
}

/** @param {{name: string}} props */
function Key({ name }) {
  // As a prefix, because a browser would resolve `..` in a path.
  /** @type {Live<KeyList>} */
  const live = useLive(() => get("kv", { prefix: name, limit: 1 }), [name], INTERVAL);
  const entry = live.data?.entries.find(({ key }) => key === name);
  return html`
    <${Heading} title=${name} parent=${["Keys", link("keys")]}>${entry && html`<${Actions} ...${{ entry }} />`}<//>
    ${loaded(live, () => !entry ? html`<${Note}>There is no such key.<//>` : html`
      <div class="columns">
        <div>
          <${Panel} title=${entry.encoding === "base64" ? "Value, in base64" : "Value"} id="value">
            <pre class="whole">${entry.value}</pre>
            ${may("operate") && obstacle(entry) && html`<${Note}>It cannot be edited here, because ${obstacle(entry)}. Use <code>longshore kv put</code>.<//>`}
          <//>
        </div>
        <div>
          <${Panel} title="Details">
            ${facts([
              ["Size", size(entry.encoding === "base64" ? atob(entry.value).length : new Blob([entry.value]).size)],
              ["Revision", number(entry.revision)],
              ["Created in revision", number(entry.created_revision)],
              ["Lease", entry.lease],
            ])}
          <//>
        </div>
      </div>`)}`;
}

/** @param {Entry} entry Returns why a text field would damage its value. */
const obstacle = ({ value, encoding }) =>
  encoding !== "utf8" ? "it is binary" : value.includes("\r") && "a browser would change its line endings (CR)";

/** @param {{entry: Entry}} props */
function Actions({ entry }) {
  const { key, value, revision, lease } = entry;
  const save = (/** @type {Record<string, string>} */ { value }) => change({ key, revision }, { put: key, value, lease });
  const remove = async () => {
    const done = await change({ key, revision }, { delete: key });
    location.replace(link("keys"));
    return done;
  };
  return html`
    ${!obstacle(entry) && html`
      <${Action} label="Edit" confirm="Save" title="Edit ${key}" run=${save}>
        <label>Value <textarea name="value" rows="10" defaultValue=${value} /></label>
      <//>`}
    <${Action} label="Delete" harmful title="Delete ${key}?" run=${remove}>
      <p>This cannot be undone.</p>
    <//>`;
}
