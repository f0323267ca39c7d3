// The selector search box, and helpers that build selectors.

import { useEffect, useState } from "preact/hooks";
import { asApiError, get } from "./api.js";
import { html } from "./html.js";
import { submitHandler } from "./parts.js";
import { currentRoute, setQuery } from "./route.js";

const BUILT_IN_FIELDS = ["name", "id", "short_id", "role", "state", "wanted", "version"];

/** @param {string} text */
const quote = (text) => (text.includes('"') ? `'${text}'` : `"${text}"`);
/** @param {string} text */
const quoteIfNeeded = (text) => (/^[\w.-]+$/.test(text) ? text : quote(text));

/** @param {(string | undefined)[]} selectors */
export const allOf = (...selectors) =>
  selectors.filter(Boolean).map((selector) => (selector?.includes("||") ? `(${selector})` : selector)).join(" && ");

/**
 * Returns a selector for the nodes that a summary counts under this value of a label.
 * @param {string} label
 * @param {string} value
 */
export function hasLabel(label, value) {
  const name = BUILT_IN_FIELDS.includes(label) ? quote(label) : quoteIfNeeded(label);
  if (value === "") return `!${name}`;
  // A label without a value is counted as `true`.
  return value === "true" ? `${name}=true || ${name} && ${name}!~"?*"` : `${name}=${quoteIfNeeded(value)}`;
}

/**
 * Returns an error message for a selector, or "" if there is nothing to report.
 * @param {string} where
 */
async function validateSelector(where) {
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
  const apply = submitHandler(async (fields) => {
    const text = fields.where.trim();
    const message = await validateSelector(text);
    setError(message);
    if (!message) setQuery({ where: text });
  });
  return html`<${SearchBox} name="where" label="Selector" value=${where} error=${error} onSubmit=${apply}
    placeholder='Filter nodes: site=berlin && name~"till-*"' />`;
}

/** @param {{name: string, label: string, value: string, placeholder: string, error?: string, onSubmit: unknown}} props */
export function SearchBox({ name, label, value, placeholder, error, onSubmit }) {
  const [text, setText] = useState(value);
  useEffect(() => setText(value), [value]);
  const onInput = (/** @type {{currentTarget: HTMLInputElement}} */ { currentTarget: input }) => {
    setText(input.value);
    if (!input.value) input.form?.requestSubmit();
  };
  return html`
    <form class="search" role="search" onSubmit=${onSubmit}>
      <input id="search" type="search" name=${name} aria-label=${label} placeholder=${placeholder} value=${text} onInput=${onInput}
        aria-invalid=${Boolean(error)} aria-keyshortcuts="/" autocomplete="off" autocapitalize="off" spellcheck=${false} />
      ${error && html`<pre class="error" role="alert">${error}</pre>`}
    </form>`;
}
