// Creates elements from tagged templates. Neither this nor Preact ever parses an inserted string as HTML.
import { h } from "./preact.js";
import htm from "./htm.js";

export const html = htm.bind(h);
