// Values of the API as people read them. Its JSON leaves zeros out, and has 64-bit numbers as strings.

export const MIB = 2 ** 20;
export const GIB = 2 ** 30;

export const number = (value) => Number(value ?? 0);

/** `web1` of `domains/web1`. */
export const short = (name = "") => name.slice(name.lastIndexOf("/") + 1);

/** `drain node` of `OPERATION_KIND_DRAIN_NODE`. */
export const word = (value = "") => value.split("_").slice(2).join(" ").toLowerCase();

export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** A message of the API with a capital letter, unless it begins with a name such as `nodes/host1`. */
export const sentence = (text = "") => (/^[a-z']+( |$)/.test(text) ? capital(text) : text);

export const plural = (count = 0, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

export function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, number(bytes))) / 10));
  return `${+(number(bytes) / 1024 ** power).toFixed(1)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

export function duration(seconds) {
  if (seconds < 1) return `${+(seconds * 1000).toFixed(1)} ms`;
  const units = { d: 86400, h: 3600, min: 60 };
  const [unit, length] = Object.entries(units).find(([, length]) => seconds >= 2 * length) ?? ["s", 1];
  return `${Math.round(seconds / length)} ${unit}`;
}

export const time = (text) => new Date(text).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });

export const ago = (text) => `${duration(Math.max(1, (Date.now() - new Date(text)) / 1000))} ago`;

/** A suspension or termination says more than that the domain is stopped. */
export function stateOf(domain) {
  if (domain.contract?.terminateTime) return "terminated";
  return domain.contract?.suspension ? "suspended" : word(domain.state);
}
