// Formats numbers, sizes, times and messages for display.

/**
 * Separates thousands. Unlike `toLocaleString`, this loads no locale data, which would delay the first screen.
 * @param {number} value With at most three decimals.
 */
export const formatNumber = (value) => String(value).replace(/\B(?=(\d{3})+\b)/g, ",");

/**
 * @param {number} value
 * @param {string} noun
 */
export const formatCount = (value, noun) => `${formatNumber(value)} ${noun}${value === 1 ? "" : "s"}`;

const MAX_LISTED_NAMES = 20;

/**
 * Lists the first names, and counts the rest.
 * @param {string[]} names
 * @param {number} count The total, if `names` is already truncated.
 */
export function formatNames(names, count = names.length) {
  const listed = names.slice(0, MAX_LISTED_NAMES);
  return listed.join(", ") + (count > listed.length ? ` and ${formatNumber(count - listed.length)} more` : "");
}

/** @param {string} name An identifier from the API, such as `not_connected`. */
export const humanize = (name) => name.replaceAll("_", " ");

/**
 * Makes visible what a page would collapse or hide: blanks at the ends or in a row, other white space, and control
 * characters.
 * @param {string} key
 */
export const formatKey = (key) => key
  .replace(/^ +| +$| {2,}/g, (blanks) => "␣".repeat(blanks.length))
  .replace(/[^\S ]|[\p{Cc}\p{Cf}]/gu, (character) => ({ "\t": "\\t", "\n": "\\n" })[character] ?? `\\u{${character.codePointAt(0)?.toString(16)}}`);

/** @param {string} text A message from the API, which starts in lower case. */
export const toSentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (/[.?!]$/.test(text) ? "" : ".");

/**
 * Legacy text: stored events and released workers write "ended: ended with code 7". This only tidies the display, and
 * passes other text through. Never reword the pattern.
 * @param {string} text
 */
export const tidyLegacyText = (text) => text.replace(/\b(?:ended|(its last run)): (?=ended with code \d)/g, (_, run) => (run ? `${run} ` : ""));

/** @param {number} bytes */
export function formatSize(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export function formatDuration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} d`;
}

/** @param {number} ms A configured duration, which is shown without rounding, such as `90 min`. */
export function formatExactDuration(ms) {
  if (ms % 3600000 === 0) return `${ms / 3600000} h`;
  return ms % 60000 === 0 ? `${ms / 60000} min` : `${ms / 1000} s`;
}

/** @param {number | string} time */
export const formatAgo = (time) => `${formatDuration(Date.now() - new Date(time).getTime())} ago`;

/**
 * Local time, as `2030-01-31 08:14:02 CET`.
 * @param {number | string} time
 */
export const formatDateTime = (time) => new Date(time).toLocaleString("sv", { dateStyle: "short", timeStyle: "long" });

/** @param {number | string} time Local time, as `08:14:02`. */
export const formatTime = (time) => new Date(time).toTimeString().slice(0, 8);

/** @param {string} text A program's output, which may contain ANSI escape sequences. */
// eslint-disable-next-line no-control-regex
export const stripAnsi = (text) => text.replace(/\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[ -/]*[0-~])/g, "");

/**
 * Formats a version's commit and note, as in `3f2a9c1-dirty: new prices`.
 * @param {{commit?: string | null, dirty: boolean, note?: string | null} | null} [source]
 */
export function formatSource(source) {
  const commit = source?.commit && `${source.commit.slice(0, 7)}${source.dirty ? "-dirty" : ""}`;
  return [commit, source?.note].filter(Boolean).join(": ");
}
