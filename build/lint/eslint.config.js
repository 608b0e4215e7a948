// @ts-check
import js from "@eslint/js";
import globals from "globals";

/** @type {import("eslint").Linter.Config[]} */
export default [
  js.configs.recommended,
  { languageOptions: { globals: globals.browser } },
  { ignores: ["console/src/**"], languageOptions: { globals: globals.node } },
];
