// Renders states. Each state also has a name and a shape, so colour is never the only indicator.

import { formatNumber, humanize } from "./format.js";
import { html } from "./html.js";

/** @import { Content } from "./html.js" */
/** @typedef {"ok" | "busy" | "idle" | "warn" | "bad"} Tone */
/** @typedef {Record<string, number>} Counts */

/** @type {Record<Tone, string[]>} In the order in which they appear in bars. */
const TONES = {
  ok: ["ready", "running", "complete", "scheduled", "connected", "done"],
  busy: ["connecting", "fetching", "starting", "stopping", "started"],
  idle: ["standby", "stopped", "paused", "waiting", "cancelled"],
  warn: ["pending", "launching", "unknown", "not_done", "expired"],
  bad: ["not_connected", "lost", "failed", "blocked"],
};

/** @param {string} state An unrecognized state, from a newer release, gets a warning tone. */
export const toneOf = (state) =>
  /** @type {Tone} */ (Object.entries(TONES).find(([, states]) => states.includes(state))?.[0] ?? "warn");

/** @param {string | null | undefined} state A node's state. */
export const isOffline = (state) => state === "not_connected" || state === "launching";

/** @param {Counts} counts */
export const total = (counts) => Object.values(counts).reduce((sum, count) => sum + count, 0);

/**
 * Shows blocked tasks as a state of their own. The API counts them as running.
 * @param {import("api").Summary} summary
 * @returns {import("api").Summary}
 */
export function withBlockedState(summary) {
  const states = { ...summary.states };
  for (const [group, blocked] of Object.entries(summary.blocked ?? {})) {
    states[group] = { ...states[group], running: states[group].running - blocked, blocked };
  }
  return { ...summary, states };
}

/** @param {Counts} counts */
function sortedByTone(counts) {
  const rank = (/** @type {string} */ state) => Object.keys(TONES).indexOf(toneOf(state));
  return Object.entries(counts).filter(([, count]) => count > 0).sort(([a], [b]) => rank(a) - rank(b));
}

/** @param {{state: string, tone?: Tone, children?: Content}} props */
export const State = ({ state, tone = toneOf(state), children }) =>
  html`<span class="state ${tone}">${children ?? humanize(state)}</span>`;

/** @param {{counts: Counts}} props */
export const Bar = ({ counts }) => html`
  <div class="bar" aria-hidden="true">
    ${sortedByTone(counts).map(([state, count]) => html`<span class=${toneOf(state)} style=${{ flexGrow: count }} />`)}
  </div>`;

/** @param {{counts: Counts, href?: (state: string) => string}} props */
export const Legend = ({ counts, href }) => html`
  <div class="legend">
    ${sortedByTone(counts).map(([state, count]) => {
      const text = `${formatNumber(count)} ${humanize(state)}`;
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
