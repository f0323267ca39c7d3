// Keeps data fresh by polling, and knows when it is not.

import { useEffect, useState } from "preact/hooks";
import { asApiError } from "./api.js";

/** @import { ApiError } from "./api.js" */
/**
 * @template T
 * @typedef {{data?: T, error?: ApiError, at?: number, stale?: boolean}} Live
 */

const INTERVAL = 2000;
/** Data is stale when its refresh is this late, whatever the reason: a slow line, a hidden tab, a laptop's sleep. */
const GRACE = 3000;
/** A query takes at most about a quarter of the time, so a slow one is repeated less often. */
const BACKOFF = 3;

/** Makes all views reload now. */
export const refresh = () => dispatchEvent(new Event("refresh"));

/**
 * @param {string} type
 * @param {(event: Event) => void} listener
 */
export function useEvent(type, listener) {
  useEffect(() => {
    addEventListener(type, listener);
    return () => removeEventListener(type, listener);
  }, []);
}

/** A hidden tab sends no requests. */
export function useVisible() {
  const [visible, setVisible] = useState(!document.hidden);
  useEvent("visibilitychange", () => setVisible(!document.hidden));
  return visible;
}

/**
 * @template T
 * @param {() => Promise<T>} load
 * @param {unknown[]} inputs What `load` depends on. When they change, the old data is dropped.
 * @returns {Live<T>}
 */
export function useLive(load, inputs, interval = INTERVAL) {
  const key = JSON.stringify(inputs);
  const [live, setLive] = useState(/** @type {Live<T> & {key?: string, until?: number}} */ ({}));
  const [round, setRound] = useState(0);
  const visible = useVisible();
  useEvent("refresh", () => setRound((round) => round + 1));
  useEffect(() => {
    if (!visible) return;
    let [ended, next, late] = [false, 0, 0];
    const poll = async () => {
      const start = Date.now();
      const result = await load().then((data) => ({ data }), asApiError);
      if (ended) return;
      const [at, pause] = [Date.now(), Math.max(interval, Math.min((Date.now() - start) * BACKOFF, 10000))];
      clearTimeout(late);
      if ("data" in result) {
        setLive({ key, data: result.data, at, until: at + pause + GRACE });
        late = setTimeout(() => setLive((old) => ({ ...old, stale: true })), pause + GRACE);
      } else {
        // What was last seen is still of use in an outage, but not after a refusal.
        const isOutage = result.status === 0 || result.status >= 500;
        setLive((old) => ({ ...(isOutage && old.key === key && old), key, error: result, stale: true }));
      }
      next = setTimeout(poll, "data" in result ? pause : INTERVAL);
    };
    poll();
    return () => {
      ended = true;
      clearTimeout(next);
      clearTimeout(late);
    };
  }, [key, visible, round]);
  return live.key === key ? { ...live, stale: live.stale || Date.now() > (live.until ?? 0) } : {};
}
