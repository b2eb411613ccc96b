// Creates elements from tagged templates. Neither this nor Preact ever parses an inserted string as HTML.
import { h } from "./preact.js";
import htm from "./htm.js";

/** In HTML, a button without a type submits the form around it. Here it does not. */
function element(tag, attributes, ...children) {
  return h(tag, tag === "button" ? { type: "button", ...attributes } : attributes, ...children);
}

export const html = htm.bind(element);
