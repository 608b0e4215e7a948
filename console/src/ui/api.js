// @ts-check
// Typed calls of the REST API, by the names that they have in the .proto files.

import { useState } from "preact/hooks";
import { call, persist, requestId, session, useData as useUntyped } from "../api.js";
import { notify } from "../widgets.js";
import { reload } from "./reload.js";
import { ROUTES } from "./routes.js";
import { messageOf, operationError } from "./wording.js";

/** @typedef {keyof typeof ROUTES} Call */
/**
 * @template {Call} M
 * @typedef {Api.Calls[M]["request"]} Input
 */
/**
 * @template {Call} M
 * @typedef {Api.Calls[M]["response"]} Output
 */
/**
 * Neither field is set while the first response is awaited. After a later failure, both are.
 * @template T
 * @typedef {{ data?: T | null, error?: import("./wording.js").ApiError | null }} Query
 */
/** @typedef {{ page: number, previous?: () => void, next?: () => void }} Pager */

const REFRESH_MS = 5000;
const LIST_MAX = 1000;
/** A filtered list can have short or empty pages. */
const PAGES_MAX = 20;

/** @type {<T>(path: string | null, everyMs: number, load?: () => Promise<unknown>) => Query<T>} */
const useData = useUntyped;

/**
 * @param {object} fields
 * @returns {string[][]}
 */
function parameters(fields, prefix = "") {
  return Object.entries(fields).flatMap(([name, value]) => {
    if (value === undefined || value === "") return [];
    if (Array.isArray(value)) return value.map((item) => [prefix + name, String(item)]);
    return typeof value === "object" ? parameters(value, `${prefix}${name}.`) : [[prefix + name, String(value)]];
  });
}

/**
 * @param {Call} method
 * @param {object} request
 */
function encode(method, request) {
  const [verb, template, takesId] = ROUTES[method].split(" ");
  const fields = takesId ? { requestId: requestId(), ...request } : request;
  const variable = template.match(/{(.*)}/)?.[1];
  const all = parameters(fields);
  const value = all.find(([name]) => name === variable)?.[1] ?? "";
  const path = template.replace(/{.*}/, () => value.split("/").map(encodeURIComponent).join("/"));
  const isRepeatable = verb === "GET" || Boolean(takesId);
  if (verb !== "GET" && verb !== "DELETE") return { verb, path, body: fields, isRepeatable };
  const query = String(new URLSearchParams(all.filter(([name]) => name !== variable)));
  return { verb, path: query ? `${path}?${query}` : path, body: undefined, isRepeatable };
}

/**
 * Makes a call. If that is safe, it is repeated while no controller responds.
 * @template {Call} M
 * @param {M} method
 * @param {Input<M>} request
 * @returns {Promise<Output<M>>}
 */
export function api(method, request) {
  const { verb, path, body, isRepeatable } = encode(method, request);
  return (isRepeatable ? persist : call)(verb, path, body);
}

/** Reloads the data of the page. */
export const refresh = reload;

/**
 * Waits for the end of an operation, and throws its error.
 * @param {Api.Operation | string} started The operation or its name.
 */
export async function finished(started) {
  let operation = typeof started === "string" ? { name: started } : started;
  while (!operation.finishTime) operation = await api("WaitOperation", { name: operation.name, timeout: "30s" });
  refresh();
  if (operation.error) throw operationError(operation.error);
  return operation;
}

/**
 * Reports the end of an operation in a notice, on whichever page is open by then.
 * @param {Api.Operation | string | undefined} operation
 * @param {string} [success]
 */
export function follow(operation, success) {
  (operation ? finished(operation) : Promise.resolve()).then(
    () => success && notify(success),
    (error) => session.me && notify(messageOf(error), "bad"),
  );
}

/** @param {{ code?: number, message?: string, details?: object[] }} error */
const failure = ({ code = 0, message = "The connection was interrupted.", details }) =>
  Object.assign(new Error(message), { status: code, details });

/**
 * Makes a call with a streamed response, and returns its last message.
 * @template {Call} M
 * @param {M} method
 * @param {Input<M>} request
 * @param {(message: Output<M>) => void} onMessage
 * @param {AbortSignal} [signal]
 * @returns {Promise<Output<M> | undefined>}
 */
export async function stream(method, request, onMessage, signal) {
  const { verb, path, body } = encode(method, request);
  const headers = { "Content-Type": "application/json", Authorization: `Bearer ${session.token}` };
  const interrupted = () => Promise.reject(signal?.aborted ? signal.reason : failure({}));
  const options = { method: verb, headers, signal, body: body && JSON.stringify(body) };
  const response = await fetch(`/v1/${path}`, options).catch(interrupted);
  if (!response.ok || !response.body) throw failure((await response.json().catch(interrupted)).error);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let last;
  for (let rest = "", done = false; !done;) {
    const chunk = await reader.read().catch(interrupted);
    const lines = (rest + (chunk.value ?? "\n")).split("\n");
    [rest, done] = [lines.pop() ?? "", chunk.done];
    for (const line of lines.filter(Boolean)) {
      last = JSON.parse(line);
      // An operation has an `error` too, but without a code.
      if (last.error?.code) throw failure(last.error);
      onMessage(last);
    }
  }
  refresh();
  return last;
}

/**
 * Uploads an image. Unlike `fetch`, XMLHttpRequest reports the progress.
 * @param {Api.ImportImageSpec} spec
 * @param {File} file
 * @param {(fraction: number) => void} onProgress
 * @param {AbortSignal} [signal]
 * @returns {Promise<Api.Image>}
 */
export function uploadImage({ name, ...spec }, file, onProgress, signal) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    const path = name?.split("/").map(encodeURIComponent).join("/");
    request.open("POST", `/v1/${path}:upload?${new URLSearchParams(parameters(spec))}`);
    request.setRequestHeader("Authorization", `Bearer ${session.token}`);
    request.responseType = "json";
    request.upload.onprogress = (event) => onProgress(event.loaded / event.total);
    request.onloadend = () => {
      refresh();
      if (request.status === 200) resolve(request.response);
      else reject(signal?.aborted ? signal.reason : failure(request.response?.error ?? {}));
    };
    signal?.addEventListener("abort", () => request.abort());
    request.send(file);
  });
}

/**
 * The response to a read, which is repeated at an interval and after each change. Without a request, nothing is read.
 * @template {Call} M
 * @param {M} method
 * @param {Input<M> | null} request
 * @returns {Query<Output<M>>}
 */
export const useApi = (method, request, everyMs = REFRESH_MS) =>
  useData(request && encode(method, request).path, everyMs);

/**
 * The items of a list, up to 1,000.
 * @template {Call} M
 * @template {keyof Output<M>} F
 * @param {M} method
 * @param {F} field The response's field with the items.
 * @param {Input<M> | null} request
 * @returns {Promise<NonNullable<Output<M>[F]>>}
 */
export async function listAll(method, field, request) {
  const items = [];
  let page = {};
  for (let count = 0; count < PAGES_MAX && items.length < LIST_MAX; count++) {
    const response = await call("GET", encode(method, { ...request, ...page }).path, undefined);
    items.push(...(response[field] ?? []));
    if (!response.nextPageToken) break;
    page = { pageToken: response.nextPageToken, pageSize: LIST_MAX };
  }
  return /** @type {NonNullable<Output<M>[F]>} */ (items);
}

/**
 * Like `listAll`, repeated at an interval and after each change.
 * @template {Call} M
 * @template {keyof Output<M>} F
 * @param {M} method
 * @param {F} field
 * @param {Input<M> | null} request
 * @returns {Query<NonNullable<Output<M>[F]>>}
 */
export const useAll = (method, field, request, everyMs = REFRESH_MS) =>
  useData(request && encode(method, request).path, everyMs, () => listAll(method, field, request));

/**
 * The pages of ListResources as one, with up to 1,000 resources.
 * @param {Input<"ListResources"> | null} request
 */
export async function allResources(request) {
  /** @param {number} skip */
  const page = (skip) => api("ListResources", { ...request, skip, pageSize: LIST_MAX, allowShortPage: true });
  const { resources = [], related = [], ...rest } = await page(0);
  while (resources.length < Math.min(rest.totalSize ?? 0, LIST_MAX)) {
    const next = await page(resources.length);
    if (!next.resources) break;
    resources.push(...next.resources);
    related.push(...(next.related ?? []).filter(({ name }) => !related.some((known) => known.name === name)));
  }
  return /** @type {Output<"ListResources">} */ ({ ...rest, resources, related });
}

/**
 * @param {Input<"ListResources"> | null} request
 * @returns {Query<Output<"ListResources">>}
 */
export const useAllResources = (request, everyMs = REFRESH_MS) =>
  useData(request && encode("ListResources", request).path, everyMs, () => allResources(request));

/**
 * One page of a list. A changed request returns to the first page.
 * @template {Call} M
 * @param {M} method
 * @param {Input<M>} request
 * @returns {Query<Output<M>> & { pager: Pager }}
 */
export function usePaged(method, request, pageSize = 50, everyMs = REFRESH_MS) {
  const list = encode(method, { ...request, pageSize }).path;
  const [position, setPosition] = useState({ list, tokens: /** @type {string[]} */ ([]) });
  const tokens = position.list === list ? position.tokens : [];
  /** @type {Query<Output<M> & { nextPageToken?: string }>} */
  const query = useData(encode(method, { ...request, pageSize, pageToken: tokens.at(-1) }).path, everyMs);
  const nextToken = query.data?.nextPageToken;
  const pager = {
    page: tokens.length + 1,
    previous: tokens.length ? () => setPosition({ list, tokens: tokens.slice(0, -1) }) : undefined,
    next: nextToken ? () => setPosition({ list, tokens: [...tokens, nextToken] }) : undefined,
  };
  return { ...query, pager };
}
