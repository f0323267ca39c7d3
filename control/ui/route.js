// Hash routing: `#/SECTION/NAME?QUERY`. Everything that determines a view's content is in its URL.

import { queryString } from "./api.js";

/** @import { Query } from "./api.js" */
/** @typedef {{section: string, name: string, query: Record<string, string | undefined>}} Route */

/** @returns {Route} */
export function currentRoute() {
  const [, section = "", name = "", query = ""] = /^#\/([^/?]*)\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  // Unlike decodeURIComponent, this does not throw on a malformed escape.
  const decoded = new URLSearchParams(`name=${name.replaceAll("+", "%2B").replaceAll("&", "%26")}`).get("name") ?? "";
  return { section, name: decoded, query: Object.fromEntries(new URLSearchParams(query)) };
}

/**
 * @param {string} section
 * @param {string} name
 * @param {Query} query
 */
export const link = (section, name = "", query = {}) =>
  `#/${section}${name && `/${encodeURIComponent(name)}`}${queryString(query)}`;

/**
 * Returns the URL of the current view's first page, with changed query parameters.
 * @param {Query} changes
 */
export function withQuery(changes) {
  const { section, name, query } = currentRoute();
  return link(section, name, { ...query, after: "", ...changes });
}

/**
 * Returns the URL of the current view with this selection of tasks instead of the present one.
 * @param {{state?: string, version?: number, task?: string}} selection
 */
export const withTasks = (selection) => withQuery({ state: "", version: "", task: "", ...selection });

/** @param {Query} changes */
export const setQuery = (changes) => location.assign(withQuery(changes));
