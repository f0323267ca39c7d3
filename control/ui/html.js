// The template tag for all components. Interpolated values become text nodes or attributes, never markup.

import htm from "htm";
import { h } from "preact";

export const html = htm.bind(h);

/** @typedef {import("preact").ComponentChildren} Content */
