// What all views are built from: headings, panels, tables.

import { useEffect } from "preact/hooks";
import { ago, dateTime, mended, sentence } from "./format.js";
import { html } from "./html.js";
import { currentRoute, withQuery } from "./route.js";

/** @import { Content } from "./html.js" */
/** @import { Live } from "./live.js" */

/** Rows of a list. */
export const PAGE = 50;

/** @param {{title: string, parent?: [string, string], beside?: Content, children?: Content}} props */
export function Heading({ title, parent, beside, children }) {
  useEffect(() => void (document.title = `${title} · Longshore`), [title]);
  return html`
    <div class="heading">
      <div class="title">
        ${parent && html`<a class="parent" href=${parent[1]}>${parent[0]}</a>`}
        <h1>${title}</h1>
        ${beside}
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

/** @param {string} text A message of the cluster. What it has in backticks is shown as code. */
export const prose = (text) => mended(text).split(/`([^`]+)`/).map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** @param {{children?: Content}} props */
export const Note = ({ children }) => html`<p class="note">${children}</p>`;

/**
 * Shows live data, or why there is none. Stale data loses its colours.
 * @template T
 * @param {Live<T>} live
 * @param {(data: T) => Content} show
 */
export function loaded({ data, error, stale, at }, show) {
  if (data === undefined) {
    return error ? html`<p class="note error">${prose(sentence(error.message))}</p>` : html`<p class="note loading">Loading…</p>`;
  }
  return html`
    <div class=${stale ? "live stale" : "live"}>
      ${error && at && html`<p class="note outdated">Last updated ${ago(at)}: ${prose(error.message)}.</p>`}
      ${show(data)}
    </div>`;
}

/**
 * A column: its name, its cell, and classes. Narrow screens leave out those with the class `wide`.
 * @template T
 * @typedef {[string, (row: T) => Content, string?]} Column
 */

/**
 * @template T
 * @param {T[]} rows
 * @param {{key: (row: T) => unknown, empty: Content}} options
 * @param {(Column<T> | false)[]} wanted
 */
export function table(rows, { key, empty }, wanted) {
  if (!rows.length) return html`<${Note}>${empty}<//>`;
  const columns = wanted.filter((column) => column !== false);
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
  const isLater = Boolean(currentRoute().query.after);
  if (!next && !isLater) return null;
  return html`
    <div class="pager">
      ${isLater && html`<a class="button" href=${withQuery({})}>${names[0]}</a>`}
      ${next && html`<a class="button" href=${withQuery({ after: next })}>${names[1]}</a>`}
    </div>`;
}

/** @param {[string, Content][]} pairs Those without a value are left out. */
export const facts = (pairs) => html`
  <dl>${pairs.filter(([, value]) => value || value === 0).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

/** @param {number | string | null | undefined} time */
export const when = (time) => (time ? html`<span class="when" title=${dateTime(time)}>${ago(time)}</span>` : null);

/** @param {string | null | undefined} text A second line in a cell. */
export const detail = (text) => text && html`<div class="detail">${prose(text)}</div>`;

/** @param {string} labels As the API lists them. */
export const chips = (labels) =>
  labels && html`<span class="chips">${labels.split(", ").map((label) => html`<code>${label}</code>`)}</span>`;

/** @param {{label: string, value: string, options: [string, string][], onChange: (value: string) => void}} props */
export const Choice = ({ label, value, options, onChange }) => html`
  <label class="choice">
    <span>${label}</span>
    <select value=${value} onChange=${(/** @type {{currentTarget: HTMLSelectElement}} */ event) => onChange(event.currentTarget.value)}>
      ${options.map(([option, text]) => html`<option key=${option} value=${option}>${text}</option>`)}
    </select>
  </label>`;

/**
 * A submit handler that gets the form's fields by name.
 * @param {(fields: Record<string, string>) => void} handle
 */
export const submitted = (handle) => (/** @type {SubmitEvent & {currentTarget: HTMLFormElement}} */ event) => {
  event.preventDefault();
  handle(Object.fromEntries([...new FormData(event.currentTarget)].map(([name, value]) => [name, String(value)])));
};
