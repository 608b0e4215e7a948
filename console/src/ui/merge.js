// @ts-check
// Finds the fields that a user has changed, and applies them to a newer version of the resource.

/** @typedef {Record<string, unknown>} Fields */
/** @typedef {{ path: string[], value: unknown }} Edit */

/**
 * @param {unknown} value
 * @returns {value is Fields}
 */
const hasFields = (value) => typeof value === "object" && value !== null && !Array.isArray(value);

/** @type {(one: unknown, other: unknown) => boolean} */
const isSame = (one, other) => JSON.stringify(one) === JSON.stringify(other);

/** @type {(from: unknown, path: string[]) => unknown} */
const valueAt = (from, path) => path.reduce((value, key) => (hasFields(value) ? value[key] : undefined), from);

/**
 * Messages and maps are compared key by key. A list is one value, because its order can matter.
 * @param {unknown} before
 * @param {unknown} after
 * @param {string[]} [path]
 * @returns {Edit[]}
 */
export function editsBetween(before, after, path = []) {
  if (!hasFields(before) || !hasFields(after)) return isSame(before, after) ? [] : [{ path, value: after }];
  return Object.keys({ ...before, ...after }).flatMap((key) => editsBetween(before[key], after[key], [...path, key]));
}

/**
 * The edits of fields to which someone else has given another value.
 * @param {Edit[]} edits
 * @param {unknown} opened The resource from which the form was filled.
 * @param {unknown} current
 */
export const conflicting = (edits, opened, current) =>
  edits.filter(({ path, value }) => ![valueAt(opened, path), value].some((own) => isSame(own, valueAt(current, path))));

/**
 * A copy with the edit.
 * @param {unknown} target
 * @param {Edit} edit
 * @returns {unknown}
 */
export function withEdit(target, { path: [key, ...path], value }) {
  if (key === undefined) return value;
  const fields = hasFields(target) ? target : {};
  return { ...fields, [key]: withEdit(fields[key], { path, value }) };
}
