// The views of the key-value store: browsing by prefix, and editing one key.

import { Action } from "../actions.js";
import { ApiError, get, hasScope, write } from "../api.js";
import { formatKey, formatNumber, formatSize } from "../format.js";
import { html } from "../html.js";
import { useLive } from "../live.js";
import { Heading, Note, PAGE_SIZE, Pager, Panel, definitionList, renderLive, submitHandler, table } from "../parts.js";
import { link, setQuery } from "../route.js";
import { SearchBox } from "../selector.js";

/** @import { Compare, Entry, KeyList, TxnOp } from "api" */
/** @import { Live } from "../live.js" */

const MAX_PREVIEW_CHARS = 120;
/** Longer than the default, because a page includes the values, which can be large. */
const POLL_INTERVAL_MS = 5000;

/**
 * Runs the operation only if the key is unchanged since the operator loaded it.
 * @param {Compare} condition
 * @param {TxnOp} operation
 */
async function writeIfUnchanged(condition, operation) {
  const { succeeded } = await write("POST", "kv/txn", { if: [condition], then: [operation] });
  if (!succeeded) throw new ApiError(condition.absent ? "this key already exists" : "the key has changed since it was loaded", 409, "not_done");
  return `${operation.delete ? "Deleted" : "Saved"} ${formatKey(condition.key)}.`;
}

/** @param {import("../app.js").ViewProps} props */
export function Keys({ query: { key, prefix = "", after } }) {
  return key ? html`<${KeyView} key=${key} name=${key} />` : html`<${KeyListView} prefix=${prefix} after=${after} />`;
}

/** @param {{prefix: string, after?: string}} props */
function KeyListView({ prefix, after }) {
  /** @type {Live<KeyList>} */
  const live = useLive(() => get("kv", { prefix, after, limit: PAGE_SIZE }), [prefix, after], POLL_INTERVAL_MS);
  const create = (/** @type {Record<string, string>} */ { key, value }) => writeIfUnchanged({ key, absent: true }, { put: key, value });
  const preview = (/** @type {Entry} */ { value, encoding }) => encoding === "base64" ? html`<span class="muted">binary</span>`
    : html`<code class="value">${value.length > MAX_PREVIEW_CHARS ? `${value.slice(0, MAX_PREVIEW_CHARS)}…` : value}</code>`;
  return html`
    <${Heading} title="Keys">
      <${SearchBox} name="prefix" label="Prefix" placeholder="Filter by prefix: apps/" value=${prefix} onSubmit=${submitHandler(setQuery)} />
      <${Action} label="Add key" confirm="Save" title="Add a key" run=${create}>
        <label>Key <input name="key" class="code" required defaultValue=${prefix} /></label>
        <label>Value <textarea name="value" rows="6" /></label>
      <//>
    <//>
    <${Panel} title=${prefix ? `Starting with ${formatKey(prefix)}` : "All keys"} id="keys">
      ${renderLive(live, ({ entries, more }) => html`
        ${table(entries, { key: (entry) => entry.key, empty: "No keys." }, [
          ["Key", ({ key }) => html`<a href=${link("keys", "", { key })}>${formatKey(key)}</a>`],
          ["Value", preview],
          ["Revision", (entry) => formatNumber(entry.revision), "number wide"],
        ])}
        <${Pager} next=${more ? entries.at(-1)?.key : null} />`)}
    <//>`;
}

/**
 * @param {string} name
 * @param {"local" | "linearizable"} consistency
 */
async function loadEntry(name, consistency = "local") {
  // Query by prefix, because a browser would normalize a key such as `..` in a URL path.
  /** @type {KeyList} */
  const { entries } = await get("kv", { prefix: name, limit: 1, consistency });
  return entries.find(({ key }) => key === name);
}

/** @param {{name: string}} props */
function KeyView({ name }) {
  const live = useLive(async () => ({ entry: await loadEntry(name) }), [name], POLL_INTERVAL_MS);
  const entry = live.data?.entry;
  return html`
    <${Heading} title=${formatKey(name)} parent=${["Keys", link("keys")]}>${entry && html`<${Actions} ...${{ entry }} />`}<//>
    ${renderLive(live, () => !entry ? html`<${Note}>There is no such key.<//>` : html`
      <div class="columns">
        <div>
          <${Panel} title=${entry.encoding === "base64" ? "Value, in base64" : "Value"} id="value">
            <pre class="full-value">${entry.value}</pre>
            ${hasScope("operate") && uneditableReason(entry) && html`<${Note}>It cannot be edited here, because ${uneditableReason(entry)}. Use <code>longshore kv put</code>.<//>`}
          <//>
        </div>
        <div>
          <${Panel} title="Details">
            ${definitionList([
              ["Size", formatSize(entry.encoding === "base64" ? atob(entry.value).length : new Blob([entry.value]).size)],
              ["Revision", formatNumber(entry.revision)],
              ["Created in revision", formatNumber(entry.created_revision)],
              ["Lease", entry.lease],
            ])}
          <//>
        </div>
      </div>`)}`;
}

/**
 * Returns why editing in a text field would corrupt the value, or false if it is safe.
 * @param {Entry} entry
 */
const uneditableReason = ({ value, encoding }) =>
  encoding !== "utf8" ? "it is binary" : value.includes("\r") && "a browser would change its line endings (CR)";

/** @param {Entry} [current] */
const changeWarning = (current) => html`
  <div class="banner warn" role="alert">
    <p>${current ? `Its value is now${current.encoding === "base64" ? ", in base64" : ""}:` : "The key has been deleted meanwhile."}</p>
    ${current && html`<pre tabindex="0">${current.value}</pre>`}
  </div>`;

/** @param {{entry: Entry}} props */
function Actions({ entry }) {
  const { key } = entry;
  /** @type {Entry | undefined} The state that the dialog has shown last. Only that may be replaced. */
  let shown = entry;
  const preview = async () => {
    shown = await loadEntry(key, "linearizable");
    // The write checks this itself.
    return { content: shown?.revision !== entry.revision && changeWarning(shown), isCurrent: async () => true };
  };
  const condition = () => (shown ? { key, revision: shown.revision } : { key, absent: true });
  const save = (/** @type {Record<string, string>} */ { value }) => writeIfUnchanged(condition(), { put: key, value, lease: shown?.lease });
  const remove = async () => {
    const message = await writeIfUnchanged(condition(), { delete: key });
    location.replace(link("keys"));
    return message;
  };
  return html`
    ${!uneditableReason(entry) && html`
      <${Action} label="Edit" confirm="Save" title="Edit ${formatKey(key)}" preview=${preview} run=${save}>
        <label>Value <textarea name="value" rows="10" defaultValue=${entry.value} /></label>
      <//>`}
    <${Action} label="Delete" destructive title="Delete ${formatKey(key)}?" preview=${preview} run=${remove}>
      <p>This cannot be undone.</p>
    <//>`;
}
