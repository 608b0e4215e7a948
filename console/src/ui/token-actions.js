// @ts-check
// Rotating and revoking a token, for staff and customers.

import { session } from "../api.js";
import { api, confirmLoss, html, me, notify, openForm, Secret } from "./kit.js";

const NAMED_MAX = 10;

/** @type {(count: number, noun: string) => string} */
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

/** @typedef {(name: string | undefined) => string} Label Gives the name that the page shows for a token. */

/**
 * @param {Api.Token} token
 * @param {Label} label
 */
export function rotateToken({ name, expireTime }, label) {
  const isOwn = name === me().token?.name;
  openForm({
    title: `Rotate ${label(name)}`,
    confirm: "Rotate token",
    body: html`<p>
      The token gets a new secret, and the current one stops working at once. Everything that was created with the token
      stays valid.${expireTime && " Its lifetime begins again."}
    </p>`,
    async run() {
      const { secret = "" } = await api("RotateToken", { name });
      if (isOwn) await session.begin(secret);
      return Secret({ label: "New secret", value: secret });
    },
  });
}

/**
 * @param {Api.Token} token
 * @param {Label} label
 * @param {string} loses Who loses access.
 */
export async function revokeToken({ name }, label, loses) {
  const { tokens = [], nextPageToken } = await api("ListTokens", { ancestor: name, pageSize: 1000 });
  const names = tokens.filter((token) => token.valid).map((token) => label(token.name));
  const more =
    names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX}${nextPageToken ? " or more" : ""} others` : "";
  confirmLoss({
    title: `Revoke ${label(name)}`,
    confirm: "Revoke token",
    loses,
    body:
      names.length > 0 &&
      html`<p>This also revokes the tokens that were created with it. To keep them, rotate the token instead.</p>
        <p><strong>${names.slice(0, NAMED_MAX).join(", ")}</strong>${more}</p>`,
    async run() {
      const { alsoRevoked = {} } = await api("RevokeToken", { name });
      const { tokenCount = 0, linkCount = 0, joinTokenCount = 0 } = alsoRevoked;
      const also = Object.entries({ token: tokenCount, "sign-on link": linkCount, "join token": joinTokenCount })
        .filter(([, count]) => count > 0)
        .map(([noun, count]) => counted(count, noun));
      notify(`${label(name)} was revoked${also.length ? `, with ${also.join(" and ")}` : ""}.`);
    },
  });
}
