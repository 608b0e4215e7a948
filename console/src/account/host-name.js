// @ts-check
// Derives a host name from the name that a customer gives a server.

const LABEL_MAX = 63;

/**
 * The Latin letters that Unicode does not split into an ASCII letter and an accent.
 * @type {Record<string, string | undefined>}
 */
const LETTERS = { ß: "ss", æ: "ae", œ: "oe", ø: "o", ł: "l", đ: "d", ð: "d", þ: "th", ħ: "h", ı: "i" };

/**
 * `buro-db` of `Büro DB`. Empty if the name has no Latin letter or digit.
 * @param {string} name
 */
export function hostNameOf(name) {
  const plain = name
    .normalize("NFKD")
    .toLowerCase()
    .replace(/\p{Mark}/gu, "");
  const labels = plain.replace(/\p{Letter}/gu, (letter) => LETTERS[letter] ?? letter).split(".");
  const words = labels.flatMap((label) => label.match(/[a-z\d]+/g)?.join("-") ?? []);
  return words.map((label) => label.slice(0, LABEL_MAX).replace(/-$/, "")).join(".");
}
