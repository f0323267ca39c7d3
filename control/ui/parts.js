// The components that all views share: headings, panels, tables and form controls.

import { useEffect } from "preact/hooks";
import { hasScope, isSiteLimited } from "./api.js";
import { formatAgo, formatDateTime, tidyLegacyText, toSentence } from "./format.js";
import { html } from "./html.js";
import { currentRoute, withQuery } from "./route.js";

/** @import { Content } from "./html.js" */
/** @import { Live } from "./live.js" */

/** The number of rows on one page of a list. */
export const PAGE_SIZE = 50;

/** @param {{title: string, parent?: [string, string], badge?: Content, children?: Content}} props */
export function Heading({ title, parent, badge, children }) {
  useEffect(() => void (document.title = `${title} · Longshore`), [title]);
  return html`
    <div class="heading">
      <div class="title">
        ${parent && html`<a class="parent" href=${parent[1]}>${parent[0]}</a>`}
        <h1>${title}</h1>
        ${badge}
      </div>
      <div class="tools">${children}</div>
    </div>`;
}

/** @param {{title: string, id?: string, tools?: Content, children?: Content}} props */
export const Panel = ({ title, id, tools, children }) => html`
  <section class="panel" id=${id}>
    <header><h2>${title}</h2>${tools && html`<div class="tools">${tools}</div>`}</header>
    ${children}
  </section>`;

/** @param {string} text A message from the cluster. Text in backticks is rendered as code. */
export const renderMessage = (text) => tidyLegacyText(text).split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** @param {{children?: Content}} props */
export const Note = ({ children }) => html`<p class="note">${children}</p>`;

/**
 * Returns advice on a command that changes the whole cluster, unless the session could not follow it.
 * @param {"operate" | "admin"} scope The scope that the command needs.
 * @param {string} text
 */
export const advice = (scope, text) => hasScope(scope) && !isSiteLimited() && renderMessage(text);

/**
 * Renders live data, or a loading or error message. Stale data is greyed out.
 * @template T
 * @param {Live<T>} live
 * @param {(data: T) => Content} render
 */
export function renderLive({ data, error, stale, updatedAt }, render) {
  if (data === undefined) {
    return error ? html`<p class="note error">${renderMessage(toSentence(error.message))}</p>` : html`<p class="note loading">Loading…</p>`;
  }
  return html`
    <div class=${stale ? "live stale" : "live"}>
      ${error && updatedAt && html`<p class="note outdated">Last updated ${formatAgo(updatedAt)}: ${renderMessage(error.message)}.</p>`}
      ${render(data)}
    </div>`;
}

/**
 * A table column: its header, its cell renderer, and CSS classes. Narrow screens hide columns with the class `wide`.
 * @template T
 * @typedef {[string, (row: T) => Content, string?]} Column
 */

/**
 * @template T
 * @param {T[]} rows
 * @param {{key: (row: T) => unknown, empty: Content}} options
 * @param {(Column<T> | false)[]} candidates
 */
export function table(rows, { key, empty }, candidates) {
  if (!rows.length) return html`<${Note}>${empty}<//>`;
  const columns = candidates.filter((column) => column !== false);
  return html`
    <table>
      <thead><tr>${columns.map(([name, , style]) => html`<th scope="col" class=${style}>${name}</th>`)}</tr></thead>
      <tbody>
        ${rows.map((row) => html`
          <tr key=${key(row)}>${columns.map(([, cell, style]) => html`<td class=${style}>${cell(row)}</td>`)}</tr>`)}
      </tbody>
    </table>`;
}

/** @param {{next?: string | number | null, names?: [string, string]}} props */
export function Pager({ next, names = ["First page", "Next page"] }) {
  const isLaterPage = Boolean(currentRoute().query.after);
  if (!next && !isLaterPage) return null;
  return html`
    <div class="pager">
      ${isLaterPage && html`<a class="button" href=${withQuery({})}>${names[0]}</a>`}
      ${next && html`<a class="button" href=${withQuery({ after: next })}>${names[1]}</a>`}
    </div>`;
}

/** @param {[string, Content][]} pairs Pairs without a value are omitted. */
export const definitionList = (pairs) => html`
  <dl>${pairs.filter(([, value]) => value || value === 0).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

/**
 * Returns a handler that sets an element's tooltip when the pointer arrives. Formatting a date is too slow to do it
 * for every element in advance.
 * @param {() => string} text
 */
export const lazyTitle = (text) => (/** @type {{currentTarget: HTMLElement}} */ event) => void (event.currentTarget.title = text());

/** @param {number | string | null | undefined} time */
export const relativeTime = (time) =>
  time ? html`<span class="when" onPointerEnter=${lazyTitle(() => formatDateTime(time))}>${formatAgo(time)}</span>` : null;

/** @param {string | null | undefined} text Secondary text, shown below a cell's main content. */
export const detail = (text) => text && html`<div class="detail">${renderMessage(text)}</div>`;

/** @param {string} labels A comma-separated list, as the API returns it. */
export const chips = (labels) =>
  labels && html`<span class="chips">${labels.split(", ").map((label) => html`<code>${label}</code>`)}</span>`;

/** @param {{label: string, value: string, options: [string, string][], onChange: (value: string) => void}} props */
export const Select = ({ label, value, options, onChange }) => html`
  <label class="choice">
    <span>${label}</span>
    <select value=${value} onChange=${(/** @type {{currentTarget: HTMLSelectElement}} */ event) => onChange(event.currentTarget.value)}>
      ${options.map(([option, text]) => html`<option key=${option} value=${option}>${text}</option>`)}
    </select>
  </label>`;

/**
 * Creates a submit handler that passes the form's fields to `handle`, by name.
 * @param {(fields: Record<string, string>) => void} handle
 */
export const submitHandler = (handle) => (/** @type {SubmitEvent & {currentTarget: HTMLFormElement}} */ event) => {
  event.preventDefault();
  handle(Object.fromEntries([...new FormData(event.currentTarget)].map(([name, value]) => [name, String(value)])));
};
