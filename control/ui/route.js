// Addresses of views: `#/SECTION/NAME?QUERY`. All that selects what a view shows is in its address.

import { queryString } from "./api.js";

/** @import { Query } from "./api.js" */
/** @typedef {{section: string, name: string, query: Record<string, string | undefined>}} Route */

/** @returns {Route} */
export function currentRoute() {
  const [, section = "", name = "", query = ""] = /^#\/([^/?]*)\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  // Unlike decodeURIComponent, this accepts a broken escape.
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
 * The current view with other parameters, on its first page.
 * @param {Query} changes
 */
export function withQuery(changes) {
  const { section, name, query } = currentRoute();
  return link(section, name, { ...query, after: "", ...changes });
}

/** @param {Query} changes */
export const setQuery = (changes) => location.assign(withQuery(changes));
