// Numbers, sizes and times as text.

/** @param {number} value */
export const number = (value) => value.toLocaleString("en");

/**
 * @param {number} value
 * @param {string} noun
 */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {string} name A name of the API, such as `not_connected`. */
export const words = (name) => name.replaceAll("_", " ");

/** @param {string} text A message of the API, which starts in lower case. */
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (/[.?!]$/.test(text) ? "" : ".");

/**
 * Legacy text: stored events and released workers write "ended: ended with code 7". This only tidies the display, and passes other
 * text through. Never reword the pattern.
 * @param {string} text
 */
export const mended = (text) => text.replace(/\b(?:ended|(its last run)): (?=ended with code \d)/g, (_, run) => (run ? `${run} ` : ""));

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  const value = bytes / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} d`;
}

/** @param {number | string} time */
export const ago = (time) => `${duration(Date.now() - new Date(time).getTime())} ago`;

/**
 * Local time, as `2030-01-31 08:14:02 CET`.
 * @param {number | string} time
 */
export const dateTime = (time) => new Date(time).toLocaleString("sv", { timeZoneName: "short" });

/** @param {number | string} time */
export const clock = (time) => new Date(time).toLocaleTimeString("sv");

/** @param {string} text A program's output, which may have colour codes for a terminal. */
// eslint-disable-next-line no-control-regex
export const plain = (text) => text.replace(/\x1b\[[0-9;?]*[A-Za-z]/g, "");
