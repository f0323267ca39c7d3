// Hooks that poll for data, and track when it becomes stale.

import { useLayoutEffect, useState } from "preact/hooks";
import { asApiError } from "./api.js";

/** @import { ApiError } from "./api.js" */
/**
 * @template T
 * @typedef {{data?: T, error?: ApiError, updatedAt?: number, stale?: boolean}} Live
 */

const POLL_INTERVAL_MS = 2000;
/** Data becomes stale when its refresh is this late, for any reason: a slow link, a hidden tab, a suspended laptop. */
const STALE_GRACE_MS = 3000;
/**
 * The delay after a query is this multiple of its duration, so that polling takes at most about a quarter of the time.
 */
const BACKOFF_FACTOR = 3;

/** Makes all views reload their data immediately. */
export const refresh = () => dispatchEvent(new Event("refresh"));

/**
 * @param {string} type
 * @param {(event: Event) => void} listener
 */
export function useEvent(type, listener) {
  // As early as the requests of `useLive`, whose responses may cause the event.
  useLayoutEffect(() => {
    addEventListener(type, listener);
    return () => removeEventListener(type, listener);
  }, []);
}

/** Returns whether the tab is visible. A hidden tab sends no requests. */
export function useVisible() {
  const [visible, setVisible] = useState(!document.hidden);
  useEvent("visibilitychange", () => setVisible(!document.hidden));
  return visible;
}

/**
 * @template T
 * @param {() => Promise<T>} load
 * @param {unknown[]} inputs The values that `load` depends on. When they change, the old data is dropped.
 * @returns {Live<T>}
 */
export function useLive(load, inputs, interval = POLL_INTERVAL_MS) {
  const key = JSON.stringify(inputs);
  const [live, setLive] = useState(/** @type {Live<T> & {key?: string, freshUntil?: number}} */ ({}));
  const [refreshCount, setRefreshCount] = useState(0);
  const visible = useVisible();
  useEvent("refresh", () => setRefreshCount((refreshCount) => refreshCount + 1));
  // A layout effect sends the request before the placeholder is painted, so that the server works in the meantime.
  useLayoutEffect(() => {
    if (!visible) return;
    let cancelled = false;
    let pollTimer = 0;
    let staleTimer = 0;
    const poll = async () => {
      const startedAt = Date.now();
      const result = await load().then((data) => ({ data }), asApiError);
      if (cancelled) return;
      const updatedAt = Date.now();
      const delay = Math.max(interval, Math.min((updatedAt - startedAt) * BACKOFF_FACTOR, 10000));
      clearTimeout(staleTimer);
      if ("data" in result) {
        setLive({ key, data: result.data, updatedAt, freshUntil: updatedAt + delay + STALE_GRACE_MS });
        staleTimer = setTimeout(() => setLive((previous) => ({ ...previous, stale: true })), delay + STALE_GRACE_MS);
      } else {
        // The last data is still useful during an outage, but not after the server has rejected the request.
        setLive((previous) => ({ ...(result.isOutage && previous.key === key && previous), key, error: result, stale: true }));
      }
      pollTimer = setTimeout(poll, "data" in result ? delay : POLL_INTERVAL_MS);
    };
    poll();
    return () => {
      cancelled = true;
      clearTimeout(pollTimer);
      clearTimeout(staleTimer);
    };
  }, [key, visible, refreshCount]);
  return live.key === key ? { ...live, stale: live.stale || Date.now() > (live.freshUntil ?? 0) } : {};
}
