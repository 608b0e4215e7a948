// @ts-check
// Generates the master key of a backup target, in the format of crates/backup/src/keys.rs. The secret half is never sent.

const CHECKSUM_BYTES = 4;

/** @param {Uint8Array} bytes */
const hex = (bytes) => [...bytes].map((byte) => byte.toString(16).padStart(2, "0")).join("");

/** @param {string} base64url */
const decode = (base64url) =>
  Uint8Array.from(atob(base64url.replaceAll("-", "+").replaceAll("_", "/")), (character) => character.charCodeAt(0));

/** Returns the public key, the key that authenticates stored states, and the text of the key file. */
export async function generateMasterKey() {
  // WebCrypto lacks BLAKE3.
  const { blake3 } = await import("@noble/hashes/blake3.js");
  const pair = await crypto.subtle?.generateKey("X25519", true, ["deriveBits"]).catch(() => undefined);
  if (!pair || !("privateKey" in pair)) {
    throw new Error(
      "This browser cannot generate the key here. Use HTTPS and a current browser, or paste a public key.",
    );
  }
  const { d = "", x = "" } = await crypto.subtle.exportKey("jwk", pair.privateKey);
  const [secret, open] = [d, x].map(decode).map((key) => hex(key) + hex(blake3(key).subarray(0, CHECKSUM_BYTES)));
  const context = new TextEncoder().encode("drover backup 1 state authentication");
  const stateKey = btoa(String.fromCharCode(...blake3(decode(d), { context })));
  const publicKey = `drover-public-${open}`;
  const file = `# Drover backup master key. Keep it secret, and keep a copy outside the cluster:
# without it, backups cannot be restored after the cluster is lost.
# Public key: ${publicKey}
# authenticated states only
drover-secret-${secret}
`;
  return { publicKey, stateKey, file };
}
