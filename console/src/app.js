// The console's frame: signing in, the bar at the top, and which page an address means.

import { render } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import { call, may, session } from "./api.js";
import { short } from "./format.js";
import { ActivityPage, EventsPage, OperationPage } from "./pages/activity.js";
import { DomainPage } from "./pages/domain.js";
import { DomainsPage, SearchPage } from "./pages/domains.js";
import { NodePage, NodesPage } from "./pages/nodes.js";
import { Field, html } from "./widgets.js";

const NOTICE_MS = 8000;

/** By the first part of the address: the call that it needs, its page, and the page of one of its resources. */
const SECTIONS = {
  nodes: { title: "Nodes", needs: "ListNodes", all: NodesPage, one: NodePage },
  domains: { title: "Domains", needs: "ListDomains", all: DomainsPage, one: DomainPage },
  operations: { title: "Activity", needs: "ListOperations", all: ActivityPage, one: OperationPage },
  events: { title: "Events", needs: "ListEvents", all: EventsPage },
  search: { needs: "ListDomains", all: SearchPage },
};

function useEvent(name, listener) {
  useLayoutEffect(() => {
    addEventListener(name, listener);
    return () => removeEventListener(name, listener);
  });
}

function App() {
  const [{ ready, problem }, setState] = useState({});
  const enter = (begun) =>
    begun.then(
      () => setState({ ready: true }),
      (error) => setState({ ready: true, problem: error.message }),
    );
  useEvent("signed-out", (event) => setState({ ready: true, problem: event.detail }));
  useEvent("hashchange", () => location.hash.startsWith("#link=") && location.reload());
  useLayoutEffect(() => void enter(resume()), []);
  if (!ready) return null;
  if (session.me) return html`<${Frame} />`;
  function submit(event) {
    event.preventDefault();
    enter(session.begin(event.target.token.value.trim()));
  }
  return html`<main class="sign-in">
    <form class="card" onSubmit=${submit}>
      <h1><img src="/icon.svg" alt="" /> Drover</h1>
      <${Field} label="Token" name="token" type="password" pattern="\\s*[!-~]+\\s*" placeholder="drover_…" autofocus />
      ${problem && html`<p class="note bad" role="alert">${problem}</p>`}
      <button class="primary">Sign in</button>
      <p class="muted">Customers: use the console button in your provider's client area.</p>
    </form>
  </main>`;
}

/** Signs in by a link that works once, or with the token that this tab has. */
async function resume() {
  const secret = location.hash.match(/^#link=(\w+)/)?.[1];
  if (!secret) return session.token && session.begin(session.token);
  history.replaceState(null, "", "/");
  sessionStorage.clear();
  const { token, domain } = await call("POST", "consoleLinks:redeem", { secret });
  history.replaceState(null, "", `#/${domain}/console`);
  await session.begin(token);
}

function Frame() {
  const [hash, setHash] = useState(location.hash);
  useEvent("hashchange", () => setHash(location.hash));
  useEvent("keydown", (event) => {
    if (event.key !== "/" || event.target.closest("input, textarea, select, canvas, dialog")) return;
    event.preventDefault();
    document.querySelector("[type=search]").focus();
  });
  const [, asked, id, tab, query] = hash.match(/^#\/(\w+)(?:\/([\w-]+))?(?:\/(\w+))?(\?.*)?$/) ?? [];
  const sections = Object.entries(SECTIONS).filter(([, section]) => may(section.needs));
  const [key, section] = sections.find(([key]) => key === asked) ?? sections[0] ?? [];
  useEffect(() => {
    document.title = `${id ?? section?.title ?? "Search"} · Drover`;
    scrollTo(0, 0);
  }, [key, id]);
  if (!section) return null;
  const Page = (key === asked && id && section.one) || section.all;
  const link = ([to, { title }]) => title && html`<a href="#/${to}" aria-current=${to === key && "page"}>${title}</a>`;
  function search(event) {
    event.preventDefault();
    location.hash = `#/search?${new URLSearchParams(new FormData(event.target))}`;
  }
  const { name, tenant, role } = session.me.token;
  return html`<header>
      <a class="brand" href="#/"><img src="/icon.svg" alt="" />Drover</a>
      <nav aria-label="Sections">${sections.map(link)}</nav>
      <form role="search" onSubmit=${search}>
        <input
          type="search"
          name="q"
          aria-label="Search"
          placeholder=${innerWidth < 700 ? "Search" : "Search names and addresses"}
        />
      </form>
      <span class="muted who">${tenant || short(name) || role.slice("ROLE_".length).toLowerCase()}</span>
      <button onClick=${() => session.end()}>Sign out</button>
    </header>
    <main><${Page} key="${key}/${id}" name="${key}/${id}" tab=${tab} query=${new URLSearchParams(query)} /></main>
    <${Notice} />`;
}

/** An error stays until it is closed. */
function Notice() {
  const [notice, setNotice] = useState();
  useEvent("notice", (event) => setNotice(event.detail));
  useEffect(() => {
    const timer = notice?.tone === "good" && setTimeout(setNotice, NOTICE_MS);
    return () => clearTimeout(timer);
  }, [notice]);
  const close = html`<button onClick=${() => setNotice()}>Close</button>`;
  return html`<div class="notice" role="status">
    ${notice && html`<p class="note ${notice.tone}">${notice.text}${close}</p>`}
  </div>`;
}

render(html`<${App} />`, document.getElementById("app"));
