// The search box, which takes words or a selector, and helpers that build selectors.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { asApiError, get } from "./api.js";
import { html } from "./html.js";
import { submitHandler } from "./parts.js";
import { currentRoute, link, setQuery } from "./route.js";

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

/** @param {string} text */
const hasOperator = (text) => /[=!~<>|()";*]|&&|^'/.test(text);

/**
 * Tells a selector from plain words. A single word is a selector only if some node has a label of that name.
 * @param {string} text
 * @returns {Promise<{isSelector: boolean, error?: string}>}
 */
async function classify(text) {
  try {
    const { total } = await get("summary/nodes", { where: text });
    return { isSelector: hasOperator(text) || total > 0 };
  } catch (error) {
    const { status, message } = asApiError(error);
    return { isSelector: hasOperator(text), error: status === 400 && hasOperator(text) ? message : "" };
  }
}

/** A selector filters the current view, and plain words open the search results. */
export function SelectorBox() {
  const { section, query: { where = "", text: words = "" } } = currentRoute();
  const isSearchView = section === "search";
  const value = isSearchView ? words : where;
  const [error, setError] = useState("");
  useEffect(() => setError(""), [value]);
  const apply = submitHandler(async (fields) => {
    const text = fields.where.trim();
    const { isSelector, error = "" } = text ? await classify(text) : { isSelector: true };
    setError(error);
    if (error) return;
    if (isSelector && !isSearchView) setQuery({ where: text });
    else location.assign(hasOperator(text) ? link("nodes", "", { where: text }) : link("search", "", { text }));
  });
  return html`
    ${where && !hasOperator(where) && html`<p class="muted">Filtered by this label. <a href=${link("search", "", { text: where })}>Search for the word</a></p>`}
    <${SearchBox} name="where" label="Words or a selector" value=${value} error=${error} onSubmit=${apply}
      placeholder="Search by name, or filter: site=berlin" />`;
}

/**
 * @param {{id?: string, name: string, label: string, value: string, placeholder: string, error?: string,
 *   onSubmit: ReturnType<typeof submitHandler>}} props
 * The key `/` focuses the box with the default id.
 */
export function SearchBox({ id = "search", name, label, value, placeholder, error, onSubmit }) {
  const [text, setText] = useState(value);
  const submitted = useRef(/** @type {string | null} */ (null));
  useLayoutEffect(() => {
    // A submitted text comes back through the URL a moment later, and must not replace what was typed since.
    if (submitted.current?.trim() !== value.trim()) setText(value);
    submitted.current = null;
  }, [value]);
  const handleSubmit = (/** @type {Parameters<typeof onSubmit>[0]} */ event) => {
    submitted.current = String(new FormData(event.currentTarget).get(name));
    setText(submitted.current);
    onSubmit(event);
  };
  const onInput = (/** @type {{currentTarget: HTMLInputElement}} */ { currentTarget: input }) => {
    setText(input.value);
    if (!input.value) input.form?.requestSubmit();
  };
  return html`
    <form class="search" role="search" aria-label=${label} onSubmit=${handleSubmit}>
      <input id=${id} type="search" name=${name} aria-label=${label} placeholder=${placeholder} value=${text} onInput=${onInput}
        aria-invalid=${Boolean(error)} aria-keyshortcuts=${id === "search" ? "/" : null} autocomplete="off" autocapitalize="off" spellcheck=${false} />
      ${error && html`<pre class="error" role="alert">${error}</pre>`}
    </form>`;
}
