// How states look. A state is always also named, and has a shape, so colour is never the only sign.

import { number, words } from "./format.js";
import { html } from "./html.js";

/** @import { Content } from "./html.js" */
/** @typedef {"ok" | "busy" | "idle" | "warn" | "bad"} Tone */
/** @typedef {Record<string, number>} Counts */

/** @type {Record<Tone, string[]>} In the order in which bars show them. */
const TONES = {
  ok: ["ready", "running", "complete", "scheduled", "connected"],
  busy: ["connecting", "fetching", "starting", "stopping"],
  idle: ["standby", "stopped", "paused"],
  warn: ["pending", "launching", "unknown"],
  bad: ["not_connected", "lost", "failed"],
};

/** @param {string} state One of a later release is not known to be good. */
export const toneOf = (state) =>
  /** @type {Tone} */ (Object.entries(TONES).find(([, states]) => states.includes(state))?.[0] ?? "warn");

/** @param {string | null | undefined} state A node's. */
export const isOffline = (state) => state === "not_connected" || state === "launching";

/** @param {Counts} counts */
export const total = (counts) => Object.values(counts).reduce((sum, each) => sum + each, 0);

/** @param {Counts} counts */
export const trouble = (counts) =>
  Object.entries(counts).reduce((sum, [state, each]) => sum + (["warn", "bad"].includes(toneOf(state)) ? each : 0), 0);

/** @param {Counts} counts */
function ordered(counts) {
  const rank = (/** @type {string} */ state) => Object.keys(TONES).indexOf(toneOf(state));
  return Object.entries(counts).filter(([, each]) => each > 0).sort(([a], [b]) => rank(a) - rank(b));
}

/** @param {{state: string, tone?: Tone, children?: Content}} props */
export const State = ({ state, tone = toneOf(state), children }) =>
  html`<span class="state ${tone}">${children ?? words(state)}</span>`;

/** @param {{counts: Counts}} props */
export const Bar = ({ counts }) => html`
  <div class="bar" aria-hidden="true">
    ${ordered(counts).map(([state, each]) => html`<span class=${toneOf(state)} style=${{ flexGrow: each }} />`)}
  </div>`;

/** @param {{counts: Counts, href?: (state: string) => string}} props */
export const Legend = ({ counts, href }) => html`
  <div class="legend">
    ${ordered(counts).map(([state, each]) => {
      const text = `${number(each)} ${words(state)}`;
      return html`<${State} state=${state}>${href ? html`<a href=${href(state)}>${text}</a>` : text}<//>`;
    })}
  </div>`;

/** @param {{used?: number | null, text?: string}} props `used` is a fraction. */
export function Meter({ used, text }) {
  if (typeof used !== "number") return html`<span class="muted">–</span>`;
  const tone = used >= 0.95 ? "bad" : used >= 0.85 ? "warn" : "busy";
  return html`
    <span class="meter">
      <span class="bar" aria-hidden="true"><span class=${tone} style=${{ width: `${Math.min(used, 1) * 100}%` }} /></span>
      <span>${text ?? `${Math.round(used * 100)}%`}</span>
    </span>`;
}
