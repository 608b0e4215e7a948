// @ts-check
// An OpenID Connect provider for tests, built on the certified `oidc-provider` library.
//
//   node provider.js --redirect-url URL... [--port N] [--listen ADDRESS] [--host NAME]
//                    [--cert FILE --key FILE] [--claims-in-id-token]
//
// It prints `ready ISSUER` once it listens. Each start generates a new signing key. Groups are
// available only from the UserInfo endpoint unless --claims-in-id-token is given.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { text } from "node:stream/consumers";
import { parseArgs } from "node:util";

import Provider from "oidc-provider";

const CLIENT = { client_id: "drover", client_secret: "test-client-secret" };
const PASSWORD = "test-password";

/** @type {Map<string, Record<string, unknown>>} The claims of each account, by login name. */
const ACCOUNTS = new Map([
  ["ada", { email: "ada@example.com", email_verified: true, groups: ["staff", "admins"] }],
  ["sam", { email: "sam@example.com", email_verified: true, groups: "helpdesk" }],
  ["eve", { email: "eve@example.com", email_verified: true, groups: ["marketing"] }],
  ["kim", { email: "ada@example.com", email_verified: false, realm_access: { roles: ["helpdesk"] } }],
]);

const LOGIN_PAGE = `<!doctype html>
<html lang="en">
<title>Test identity provider</title>
<form method="post">
  <p><label>User <input name="login" autofocus></label>
  <p><label>Password <input name="password" type="password"></label>
  <p><button>Sign in</button>
</form>`;

const { values: options } = parseArgs({
  options: {
    "redirect-url": { type: "string", multiple: true },
    port: { type: "string" },
    listen: { type: "string" },
    host: { type: "string" },
    cert: { type: "string" },
    key: { type: "string" },
    "claims-in-id-token": { type: "boolean" },
  },
});
if (!options["redirect-url"]) throw new Error("--redirect-url is required");

const tls = options.cert && options.key && { cert: readFileSync(options.cert), key: readFileSync(options.key) };
const server = tls ? https.createServer(tls) : http.createServer();
await once(server.listen(Number(options.port ?? 0), options.listen ?? "127.0.0.1"), "listening");
const { address, port } = /** @type {import("node:net").AddressInfo} */ (server.address());
const issuer = `${tls ? "https" : "http"}://${options.host ?? address}:${port}`;

const signingKey = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const provider = new Provider(issuer, {
  clients: [{ ...CLIENT, redirect_uris: options["redirect-url"] }],
  jwks: { keys: [signingKey] },
  cookies: { keys: [randomUUID()] },
  claims: {
    email: ["email", "email_verified"],
    profile: ["preferred_username", "groups", "realm_access"],
  },
  conformIdTokenClaims: !options["claims-in-id-token"],
  features: { devInteractions: { enabled: false } },
  pkce: { required: () => true },
  ttl: { AccessToken: 600, Grant: 600, IdToken: 600, Interaction: 600, Session: 600 },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, preferred_username: `${sub}.user`, ...ACCOUNTS.get(sub) }),
  }),
});

/**
 * Shows the login form until the password is right, and then grants the requested scopes.
 * @param {http.IncomingMessage} request
 * @param {http.ServerResponse} response
 */
async function login(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  const form = new URLSearchParams(await text(request));
  const accountId = form.get("login") ?? "";
  if (!ACCOUNTS.has(accountId) || form.get("password") !== PASSWORD) {
    response.writeHead(200, { "content-type": "text/html; charset=utf-8" }).end(LOGIN_PAGE);
    return;
  }
  const grant = new provider.Grant({ accountId, clientId: CLIENT.client_id });
  grant.addOIDCScope(String(params.scope));
  await provider.interactionFinished(request, response, {
    login: { accountId },
    consent: { grantId: await grant.save() },
  });
}

const serveProtocol = provider.callback();
server.on("request", (request, response) => {
  if (request.url?.startsWith("/interaction/")) {
    login(request, response).catch((error) => response.writeHead(400).end(String(error)));
  } else {
    serveProtocol(request, response);
  }
});
console.log(`ready ${issuer}`);
