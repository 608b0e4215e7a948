// @ts-check
// Shows the sign-in page, or the shell with the sections of customers or of staff.

import { useLayoutEffect, useState } from "preact/hooks";
import { refreshBranding } from "./branding.js";
import { isCustomer, may } from "./identity.js";
import { Shell } from "./shell.js";
import { resume, SignInPage } from "./sign-in.js";
import { html, useEvent } from "./view.js";
import { messageOf } from "./wording.js";

/** @typedef {import("./router.js").Section} Section */

/** @returns {Promise<Section[]>} */
async function loadSections() {
  const [{ SECTIONS }, { ServerPage }] = await Promise.all([
    isCustomer() ? import("../account/sections.js") : import("../staff/sections.js"),
    import("../server/page.js"),
    isCustomer() || loadStaffStyles(),
  ]);
  /** @type {Section[]} */
  const all = SECTIONS;
  const permitted = all.filter(({ needs }) => !needs || may(needs));
  return permitted.map((section) => (section.path === "servers" ? { ...section, detail: ServerPage } : section));
}

function loadStaffStyles() {
  const href = "/staff/staff.css";
  if (document.querySelector(`link[href="${href}"]`)) return;
  return new Promise((onload) => {
    document.head.append(
      Object.assign(document.createElement("link"), { rel: "stylesheet", href, onload, onerror: onload }),
    );
  });
}

export function App() {
  const [state, setState] = useState(/** @type {{ sections?: Section[], problem?: string } | null} */ (null));
  const [, setBranded] = useState({});
  const enter = async () => setState({ sections: await loadSections() });
  useLayoutEffect(() => {
    const sections = resume().then((isSignedIn) => (isSignedIn ? loadSections() : undefined));
    const next = sections.then(
      (sections) => ({ sections }),
      (error) => ({ problem: messageOf(error) }),
    );
    Promise.all([next, refreshBranding()]).then(([state]) => setState(state));
  }, []);
  useEvent("branded", () => setBranded({}));
  useEvent("signed-out", (/** @type {CustomEvent<string>} */ { detail: reason }) => {
    if (state?.sections) setState({ problem: reason && "Your session has ended. Sign in again." });
  });
  useEvent("hashchange", () => location.hash.startsWith("#link=") && location.reload());
  if (!state) return null;
  if (state.sections) return html`<${Shell} sections=${state.sections} />`;
  return SignInPage({ problem: state.problem, onSignedIn: enter });
}
