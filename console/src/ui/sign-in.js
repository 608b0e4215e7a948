// @ts-check
// Signing in with OpenID Connect, a single-use link or a token, and signing out.

import { useEffect, useState } from "preact/hooks";
import { session } from "../api.js";
import { short } from "../format.js";
import { api, useApi } from "./api.js";
import { Brand, brandName, SupportLink } from "./branding.js";
import { Button } from "./controls.js";
import { TextField } from "./fields.js";
import { Form } from "./form.js";
import { Banner } from "./layout.js";
import { component, html } from "./view.js";
import { messageOf } from "./wording.js";

/** The key in sessionStorage of a sign-in at the identity provider that has not returned yet. */
const ATTEMPT = "signInAttempt";
const OPTIONS_REFRESH_MS = 60_000;

const redirectUrl = () => `${location.origin}/`;

/** Continues a sign-in from the page's address, or this tab's session. Returns whether the user is signed in. */
export async function resume() {
  const secret = location.hash.match(/^#link=(\w+)/)?.[1];
  const reply = new URLSearchParams(location.search);
  if (secret) await redeemLink(secret);
  else if (reply.has("code") || reply.has("error")) await finishOidc(reply);
  else if (session.token) await session.begin(session.token).catch(explain("Your session has ended. Sign in again."));
  return Boolean(session.me);
}

/**
 * Replaces the API's message about a credential that it has refused.
 * @param {string} message
 */
const explain = (message) => (/** @type {import("./wording.js").ApiError} */ error) => {
  if (error.status === 429) throw new Error("There were too many attempts. Wait a moment, and try again.");
  const isRefused = error.status && error.status < 500;
  throw new Error(isRefused ? message : "The service is temporarily unavailable. Try again in a moment.");
};

/** @param {string} secret */
async function redeemLink(secret) {
  history.replaceState(null, "", "/");
  sessionStorage.clear();
  const refused = explain("This link was already used or has expired. Open a new one from your client area.");
  const { token, domain } = await api("RedeemConsoleLink", { secret }).catch(refused);
  history.replaceState(null, "", domain ? `#/servers/${short(domain)}/console` : "#/servers");
  await session.begin(token);
}

async function beginOidc() {
  const { authorizationUrl = "", state, verifier } = await api("BeginSignIn", { redirectUrl: redirectUrl() });
  sessionStorage.setItem(ATTEMPT, JSON.stringify({ state, verifier, hash: location.hash }));
  location.assign(authorizationUrl);
}

/** @param {URLSearchParams} reply The query of the identity provider's redirect. */
async function finishOidc(reply) {
  /** @type {{ state?: string, verifier?: string, hash?: string }} */
  const { state, verifier, hash = "" } = JSON.parse(sessionStorage.getItem(ATTEMPT) ?? "{}");
  sessionStorage.removeItem(ATTEMPT);
  history.replaceState(null, "", `/${hash}`);
  // Anyone can send a link with these parameters, so none is used or displayed before this check.
  if (!state || reply.get("state") !== state) throw new Error("This sign-in was not started in this tab. Try again.");
  const code = reply.get("code");
  if (!code) {
    throw new Error(
      `The identity provider refused the sign-in: ${reply.get("error_description") ?? reply.get("error")}`,
    );
  }
  const { token } = await api("FinishSignIn", { redirectUrl: redirectUrl(), code, verifier });
  await session.begin(token);
}

export async function signOut() {
  // Without a response, the token still leaves this tab, and expires by itself.
  await api("SignOut", {}).catch(() => {});
  history.replaceState(null, "", "/");
  session.end();
}

export const SignInPage = component((/** @type {{ problem?: string, onSignedIn: () => Promise<void> }} */ props) => {
  const [problem, setProblem] = useState(props.problem);
  const options = useApi("GetSignInOptions", {}, OPTIONS_REFRESH_MS).data;
  useEffect(() => void (document.title = `Sign in · ${brandName()}`), []);
  /** @param {import("./form.js").FormValues} form */
  async function submit(form) {
    setProblem("");
    await session.begin(form.text("token")).catch(explain("This token is unknown, expired or revoked."));
    await props.onSignedIn();
  }
  const oidc = Button({
    label: `Sign in with ${options?.oidcDisplayName ?? "single sign-on"}`,
    tone: "primary",
    run: () => beginOidc().catch((error) => setProblem(messageOf(error))),
  });
  const token = TextField({
    label: "Token",
    name: "token",
    type: "password",
    pattern: "\\s*[!-~]+\\s*",
    autofocus: true,
  });
  return html`<main class="sign-in ${options?.oidc ? "with-oidc" : ""}">
    <div class="brand">${Brand()}</div>
    <div class="card">
      <h1>Sign in</h1>
      ${problem && html`<div role="alert">${Banner({ tone: "bad", children: problem })}</div>`}
      ${
        options?.oidc &&
        html`${oidc}
          <p class="divider muted">or</p>`
      }
      ${Form({ confirm: "Sign in", run: submit, children: token })}
    </div>
    <p class="muted">Customers: open your server from your client area, which signs you in.</p>
    ${SupportLink("link")}
  </main>`;
});
