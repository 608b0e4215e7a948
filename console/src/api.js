// Calls of the REST API, and who makes them. The console uses nothing that other clients cannot.

import { useEffect, useState } from "preact/hooks";
import { displayNames, rememberNames } from "./ui/names.js";
import { reload } from "./ui/reload.js";

const TRIES = 4;
const ANSWER_MS = 45_000;

/** The token lasts as long as the browser's tab. `me` is what WhoAmI has answered. */
export const session = {
  me: null,
  get token() {
    return sessionStorage.getItem("token");
  },
  async begin(token) {
    sessionStorage.setItem("token", token);
    this.me = await call("GET", "whoami");
  },
  end(reason = "") {
    sessionStorage.removeItem("token");
    this.me = null;
    displayNames.clear();
    dispatchEvent(new CustomEvent("signed-out", { detail: reason }));
  },
};

/** Whether the token's role may make a call, such as `DrainNode`. */
export const may = (method) => session.me?.methods.includes(method) ?? false;

/** Makes one call. An error has the API's message, and the HTTP `status` (0: no answer). */
export async function call(method, path, body) {
  const headers = { "Content-Type": "application/json" };
  // An expired token is refused even by the calls that need none.
  if (session.token && !/^(branding|signIn(:begin|:finish)?)$/.test(path))
    headers.Authorization = `Bearer ${session.token}`;
  let response, answer;
  try {
    const signal = AbortSignal.timeout(ANSWER_MS);
    response = await fetch(`/v1/${path}`, { method, headers, signal, body: body && JSON.stringify(body) });
    answer = await response.json();
  } catch {
    throw Object.assign(new Error("The controller is not responding."), { status: 0 });
  }
  if (response.status === 401) session.end(answer.error.message);
  if (!response.ok)
    throw Object.assign(new Error(answer.error.message), { status: response.status, details: answer.error.details });
  rememberNames(answer);
  if (method !== "GET") reload();
  return answer;
}

/** Repeats a call while no controller can answer it, as during an election. */
export async function persist(method, path, body) {
  for (let tries = 1; ; tries++) {
    try {
      return await call(method, path, body);
    } catch (error) {
      if (tries === TRIES || ![0, 503].includes(error.status)) throw error;
      await new Promise((resolve) => setTimeout(resolve, 1000 * tries));
    }
  }
}

/** A new UUID, with which a repeated change is made only once. */
export function requestId() {
  // crypto.randomUUID is missing without HTTPS.
  const digit = () => (crypto.getRandomValues(new Uint8Array(1))[0] % 16).toString(16);
  return "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, digit);
}

/** The answer at a path, asked for again and again while the page is seen, and after each change. */
export function useData(path, everyMs = 3000, load = (path) => call("GET", path)) {
  const [state, setState] = useState({});
  useEffect(() => {
    if (!path) return;
    let timer;
    let round = 0;
    async function refresh() {
      clearTimeout(timer);
      const mine = ++round;
      if (document.hidden && mine > 1) return;
      const next = await load(path).then(
        (data) => ({ data, error: null }),
        (error) => (error.status === 404 ? { data: null, error } : { error }),
      );
      if (mine !== round) return;
      // What was shown stays while a controller does not answer.
      setState((held) => ({ ...(held.path === path && held), ...next, path }));
      timer = setTimeout(refresh, everyMs);
    }
    const events = ["changed", "visibilitychange"];
    events.forEach((name) => addEventListener(name, refresh));
    refresh();
    return () => {
      round++;
      clearTimeout(timer);
      events.forEach((name) => removeEventListener(name, refresh));
    };
  }, [path]);
  return state.path === path ? state : {};
}
