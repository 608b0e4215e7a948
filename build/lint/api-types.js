// @ts-check
// Prints TypeScript declarations of the REST API, against which scripts/lint checks the web UI: the JSON form of each
// message and enum, and the request, response and route of each call. Reads the JSON output of `buf build`.

import { readFileSync } from "node:fs";

/**
 * @typedef {{ name: string, jsonName: string, label: string, type: string, typeName?: string }} Field
 * @typedef {{ name: string, field?: Field[], nestedType?: Message[] }} Message
 * @typedef {{ name: string, value: { name: string }[] }} Enum
 * @typedef {{ "[google.api.http]"?: Record<string, string> }} Options
 * @typedef {{ name: string, inputType: string, outputType: string, options?: Options }} Method
 * @typedef {{ package: string, messageType?: Message[], enumType?: Enum[], service?: { method: Method[] }[] }} File
 */

const PACKAGE = "drover.v1";

/** @type {File[]} */
const allFiles = JSON.parse(readFileSync(0, "utf8")).file;
const files = allFiles.filter((file) => file.package === PACKAGE);
const messages = files.flatMap((file) => file.messageType ?? []);
const methods = files
  .flatMap((file) => file.service ?? [])
  .flatMap((service) => service.method);

/** @param {string} typeName */
const shortName = (typeName) => typeName.slice(typeName.lastIndexOf(".") + 1);

/**
 * @param {Field} field
 * @param {Message} parent
 * @returns {string}
 */
function fieldType(field, parent) {
  const { type, typeName = "", label } = field;
  // The only nested messages are the entries of maps.
  const value = parent.nestedType?.find(
    (entry) => entry.name === shortName(typeName),
  )?.field?.[1];
  if (value) return `Record<string, ${fieldType(value, parent)}>`;
  const suffix = label === "LABEL_REPEATED" ? "[]" : "";
  if (typeName.startsWith(`.${PACKAGE}.`)) return shortName(typeName) + suffix;
  if (type === "TYPE_BOOL") return `boolean${suffix}`;
  // Timestamps, durations, field masks, bytes and 64-bit integers are strings.
  return (/32|FLOAT|DOUBLE/.test(type) ? "number" : "string") + suffix;
}

/** @param {Message} message */
function declareMessage(message) {
  const fields = (message.field ?? []).map(
    (field) => `${field.jsonName}?: ${fieldType(field, message)};`,
  );
  return `interface ${message.name} { ${fields.join(" ")} }`;
}

/** @param {Enum} type */
const declareEnum = (type) =>
  `type ${type.name} = ${type.value.map(({ name }) => `"${name}"`).join(" | ")};`;

/**
 * The route has the format of console/src/ui/routes.js.
 * @param {Method} method
 */
function declareCall({ name, inputType, outputType, options }) {
  const rule = options?.["[google.api.http]"] ?? {};
  const verb = ["get", "post", "put", "patch", "delete"].find(
    (verb) => verb in rule,
  );
  if (!verb) return "";
  const path = rule[verb]
    .replace("/v1/", "")
    .replace(/=[^}]*/, "")
    .replace(/_(\w)/g, (_, letter) => letter.toUpperCase());
  const request = messages.find(
    (message) => message.name === shortName(inputType),
  );
  const hasRequestId = request?.field?.some(
    (field) => field.name === "request_id",
  );
  const route = `${verb.toUpperCase()} ${path}${hasRequestId ? " requestId" : ""}`;
  return `${name}: { request: ${shortName(inputType)}; response: ${shortName(outputType)}; route: "${route}" };`;
}

const lines = [
  "declare namespace Api {",
  ...messages.map(declareMessage),
  ...files.flatMap((file) => file.enumType ?? []).map(declareEnum),
  `type Method = ${methods.map(({ name }) => `"${name}"`).join(" | ")};`,
  "interface Calls {",
  ...methods.map(declareCall),
  "}",
  "}",
];
console.log(lines.join("\n"));
