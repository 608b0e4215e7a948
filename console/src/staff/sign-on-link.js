// @ts-check
// The dialog that creates a sign-on link for a customer.

import { html, openForm, Secret, time } from "../ui/kit.js";

/**
 * @param {string} scope The resources that the link opens.
 * @param {() => Promise<Api.ConsoleLink>} create
 */
export function offerLink(scope, create) {
  openForm({
    title: "Sign-on link",
    confirm: "Create link",
    body: html`<p>Anyone with the link can manage ${scope} as the customer. It works once, within five minutes.</p>`,
    async run() {
      const { path, expireTime } = await create();
      return html`${Secret({ label: "Link", value: location.origin + path })}
        <p class="muted">Valid until ${time(expireTime)}. To try it yourself, open it in a new tab.</p>`;
    },
  });
}
