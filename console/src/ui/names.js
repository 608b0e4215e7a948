// @ts-check
// The display names that the API has returned in this session. Its errors name resources only by their ids.

/** @typedef {{ name?: string, metadata?: { displayName?: string } } | null} Described */

/** @type {Map<string, string | undefined>} */
export const displayNames = new Map();

/** @param {object} response A resource, or a message with lists of them. */
export function rememberNames(response) {
  for (const each of /** @type {Described[]} */ ([response, ...Object.values(response).flat()])) {
    if (each?.name && each.metadata) displayNames.set(each.name, each.metadata.displayName);
  }
}
