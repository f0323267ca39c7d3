// Keeps the keyboard's place when the focused control is replaced or briefly disabled, as actions do to their buttons.

/** From the innermost to the outermost. */
const CONTAINERS = [".tools", ".panel", "main"];

/** Where the browser would drop the focus to the top of the page, returns it to its control or the nearest container. */
export function keepFocus() {
  /** @type {HTMLElement[]} The control that last had the focus outside a dialog, and then its containers. */
  let places = [];
  addEventListener("focusin", ({ target }) => {
    if (!(target instanceof HTMLElement) || target.closest("dialog")) return;
    places = [target, ...CONTAINERS.map((selector) => target.closest(selector))].filter((place) => place instanceof HTMLElement);
  });
  const restore = (/** @type {MutationRecord[]} */ changes) => {
    const [control] = places;
    if (!control || document.activeElement !== document.body || document.querySelector("dialog")) return;
    // Otherwise the user has left the control.
    const wasLost = !control.isConnected || changes.some(({ type, target }) => type === "attributes" && target === control);
    const place = wasLost && places.find(({ isConnected }) => isConnected);
    if (!place) return;
    if (place !== control) place.tabIndex = -1;
    place.focus({ preventScroll: true });
  };
  new MutationObserver(restore).observe(document.body, { subtree: true, childList: true, attributeFilter: ["disabled"] });
}
