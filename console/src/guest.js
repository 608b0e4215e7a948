// A guest's serial console and its screen, in the page. Both connect again by themselves, as after a migration.
// A domain that is not running shows the output of its last run.

import { useEffect, useRef, useState } from "preact/hooks";
import { session } from "./api.js";
import { word } from "./format.js";
import { messageOf } from "./ui/wording.js";
import { html } from "./widgets.js";

const RETRY_MS = 3000;
const MESSAGE_BYTES_MAX = 16_384;
/** The close codes of a stream that has ended normally, and of gRPC's NOT_FOUND. */
const [ENDED, NOT_FOUND] = [1005, 4005];
/** X11 keysyms. A character beyond Latin-1 has its code point plus UNICODE. */
const [RETURN, SHIFT, UNICODE] = [0xff0d, 0xffe1, 0x1000000];

const isAtRest = (domain) => ["stopped", "failed", "saved"].includes(word(domain.state));

/** Keeps a WebSocket open, and gives each new one to `attach`. Answers a function that ends this. */
function keepConnected(domain, kind, setStatus, attach) {
  let socket, timer;
  const isLastRun = isAtRest(domain);
  const connected = isLastRun ? "The server is not running. This is the end of its last run." : "Connected.";
  function closed(event) {
    if (isLastRun && event.code === NOT_FOUND) return setStatus("No output of the last run is available.");
    if (isLastRun && event.code === ENDED && kind === "console") return;
    setStatus(`${messageOf(event.reason || "Connection closed").replace(/\.$/, "")}. Reconnecting…`);
    timer = setTimeout(connect, RETRY_MS);
  }
  function connect() {
    socket = new WebSocket(`${location.origin.replace("http", "ws")}/ws/${domain.name}/${kind}`);
    socket.binaryType = "arraybuffer";
    socket.addEventListener("close", closed);
    socket.addEventListener("message", () => setStatus(connected), { once: true });
    socket.addEventListener("open", () => {
      socket.send(session.token);
      attach(socket);
    });
  }
  connect();
  return () => {
    clearTimeout(timer);
    socket.removeEventListener("close", closed);
    socket.close();
  };
}

/** A box that `open` fills. The guest gets every key, Tab too, so one combination leads out. */
function Viewer({ open, children }) {
  const [box, bar] = [useRef(), useRef()];
  const [status, setStatus] = useState("Connecting…");
  useEffect(() => {
    const opened = open(box.current, setStatus);
    // On a phone the prompt would lie below the screen's edge.
    bar.current.scrollIntoView({ block: "nearest" });
    return () => void opened.then((close) => close());
  }, []);
  function leave(event) {
    if (event.key !== "Escape" || !event.shiftKey) return;
    event.preventDefault();
    event.stopPropagation();
    bar.current.focus();
  }
  return html`<div class="viewer" onKeyDownCapture=${leave}><div ref=${box} /></div>
    <div class="buttons" ref=${bar} tabindex="-1">
      <span class="muted grow"><span role="status">${status}</span> Shift+Esc releases the keyboard.</span>
      ${children}
    </div>`;
}

export function SerialConsole({ domain }) {
  const type = useRef();
  async function open(element, setStatus) {
    const [{ Terminal }, { FitAddon }] = await Promise.all([import("@xterm/xterm"), import("@xterm/addon-fit")]);
    const terminal = new Terminal({ fontSize: innerWidth < 700 ? 11 : 14, lineHeight: 1.15, scrollback: 5000 });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    terminal.open(element);
    fit.fit();
    terminal.focus();
    const resized = new ResizeObserver(() => fit.fit());
    resized.observe(element);
    // The history has the questions that the guest once asked its terminal: answered now, they would be typed text.
    let isUsed = false;
    const markUsed = () => (isUsed = true);
    ["keydown", "paste", "input"].forEach((name) => element.addEventListener(name, markUsed, true));
    terminal.onData((text) => isUsed && type.current?.(text));
    const close = keepConnected(domain, "console", setStatus, (socket) => {
      isUsed = false;
      socket.addEventListener("message", () => terminal.reset(), { once: true });
      socket.addEventListener("message", (event) => terminal.write(new Uint8Array(event.data)));
      type.current = (text) => {
        const bytes = new TextEncoder().encode(text);
        for (let at = 0; at < bytes.length; at += MESSAGE_BYTES_MAX)
          socket.send(bytes.subarray(at, at + MESSAGE_BYTES_MAX));
      };
    });
    return () => {
      close();
      resized.disconnect();
      terminal.dispose();
    };
  }
  // A phone's keyboard lacks these.
  const keys = Object.entries({ Esc: "\x1b", Tab: "\t", "Ctrl+C": "\x03" });
  return html`<${Viewer} key=${isAtRest(domain)} open=${open}
    >${keys.map(([key, text]) => html`<button onClick=${() => type.current?.(text)}>${key}</button>`)}<//
  >`;
}

export function Screen({ domain }) {
  const viewer = useRef();
  async function open(element, setStatus) {
    const { default: RFB } = await import("@novnc/novnc");
    return keepConnected(domain, "screen", setStatus, (socket) => {
      viewer.current = Object.assign(new RFB(element, socket), { scaleViewport: true, background: "#000" });
      viewer.current.focus();
    });
  }
  /** For phones, which show no keyboard for a picture, and for pasting. */
  function typeLine(event) {
    event.preventDefault();
    for (const character of event.target.line.value) {
      const code = character.codePointAt(0);
      // A guest with a keyboard receives keys of the US layout, not characters.
      const isShifted = /[A-Z~!@#$%^&*()_+{}|:"<>?]/.test(character);
      if (isShifted) viewer.current?.sendKey(SHIFT, null, true);
      viewer.current?.sendKey(code > 0xff ? UNICODE + code : code);
      if (isShifted) viewer.current?.sendKey(SHIFT, null, false);
    }
    viewer.current?.sendKey(RETURN);
    event.target.reset();
  }
  return html`<${Viewer} key=${isAtRest(domain)} open=${open}>
    <form onSubmit=${typeLine}>
      <input name="line" aria-label="Type a line" placeholder="Type a line" autocomplete="off" autocapitalize="off" />
    </form>
    <button onClick=${() => viewer.current?.sendCtrlAltDel()}>Ctrl+Alt+Del</button>
  <//>`;
}
