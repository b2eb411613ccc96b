import js from "@eslint/js";
import globals from "globals";

const IN_BROWSER = ["cluster/**/*.js", "docs/**/*.js", "examples/**/static/*.js"];

export default [
  js.configs.recommended,
  { files: IN_BROWSER, languageOptions: { globals: globals.browser } },
  { ignores: IN_BROWSER, languageOptions: { globals: globals.node } },
];
