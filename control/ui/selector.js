// The selector box, and selectors that the views compose.

import { useEffect, useState } from "preact/hooks";
import { asApiError, get } from "./api.js";
import { html } from "./html.js";
import { submitted } from "./parts.js";
import { currentRoute, setQuery } from "./route.js";

const FIELDS = ["name", "id", "short_id", "role", "state", "wanted", "version"];

/** @param {string} text */
const quoted = (text) => (text.includes('"') ? `'${text}'` : `"${text}"`);
/** @param {string} text */
const word = (text) => (/^[\w.-]+$/.test(text) ? text : quoted(text));

/** @param {(string | undefined)[]} selectors */
export const allOf = (...selectors) =>
  selectors.filter(Boolean).map((each) => (each?.includes("||") ? `(${each})` : each)).join(" && ");

/**
 * The nodes that a summary counts under this value of a label.
 * @param {string} label
 * @param {string} value
 */
export function hasLabel(label, value) {
  const name = FIELDS.includes(label) ? quoted(label) : word(label);
  if (value === "") return `!${name}`;
  // A label without a value is counted as `true`.
  return value === "true" ? `${name}=true || ${name} && ${name}!~"?*"` : `${name}=${word(value)}`;
}

/** @param {string} where Returns what is wrong with it, if anything. */
async function check(where) {
  try {
    const { total } = await get("summary/nodes", { where });
    return !total && /^[\w.-]+$/.test(where) ? `No node has the label ${where}. To find a node by its name, write name=${where}` : "";
  } catch (error) {
    const { status, message } = asApiError(error);
    return status === 400 ? message : "";
  }
}

export function SelectorBox() {
  const where = currentRoute().query.where ?? "";
  const [error, setError] = useState("");
  useEffect(() => setError(""), [where]);
  const apply = submitted(async (fields) => {
    const typed = fields.where.trim();
    const mistake = await check(typed);
    setError(mistake);
    if (!mistake) setQuery({ where: typed });
  });
  return html`<${SearchBox} name="where" label="Selector" value=${where} error=${error} onSubmit=${apply}
    placeholder='Filter nodes: site=berlin && name~"till-*"' />`;
}

/** @param {{name: string, label: string, value: string, placeholder: string, error?: string, onSubmit: unknown}} props */
export function SearchBox({ name, label, value, placeholder, error, onSubmit }) {
  const [typed, setTyped] = useState(value);
  useEffect(() => setTyped(value), [value]);
  const onInput = (/** @type {{currentTarget: HTMLInputElement}} */ { currentTarget: input }) => {
    setTyped(input.value);
    if (!input.value) input.form?.requestSubmit();
  };
  return html`
    <form class="search" role="search" onSubmit=${onSubmit}>
      <input id="search" type="search" name=${name} aria-label=${label} placeholder=${placeholder} value=${typed} onInput=${onInput}
        aria-invalid=${Boolean(error)} aria-keyshortcuts="/" autocomplete="off" autocapitalize="off" spellcheck=${false} />
      ${error && html`<pre class="error" role="alert">${error}</pre>`}
    </form>`;
}
