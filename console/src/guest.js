// A guest's serial console and its screen, in the page. Both connect again by themselves, as after a migration.

import { useEffect, useRef, useState } from "preact/hooks";
import { session } from "./api.js";
import { html } from "./widgets.js";

const RETRY_MS = 3000;
const MESSAGE_BYTES_MAX = 16_384;

/** Keeps a WebSocket open, and gives each new one to `attach`. Answers a function that ends this. */
function keepConnected(path, setStatus, attach) {
  let socket, timer;
  function closed(event) {
    setStatus(`${event.reason || "Connection closed"}. Reconnecting…`);
    timer = setTimeout(connect, RETRY_MS);
  }
  function connect() {
    socket = new WebSocket(`${location.origin.replace("http", "ws")}/ws/${path}`);
    socket.binaryType = "arraybuffer";
    socket.addEventListener("close", closed);
    socket.addEventListener("message", () => setStatus("Connected."), { once: true });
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
    const close = keepConnected(`${domain.name}/console`, setStatus, (socket) => {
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
  return html`<${Viewer} open=${open}
    >${keys.map(([key, text]) => html`<button onClick=${() => type.current?.(text)}>${key}</button>`)}<//
  >`;
}

export function Screen({ domain }) {
  const viewer = useRef();
  if (!domain.firmware && !domain.spec.boot?.firmware) {
    return html`<p class="card muted">
      This domain boots without firmware, so it has no screen. Use the serial console.
    </p>`;
  }
  async function open(element, setStatus) {
    const { default: RFB } = await import("@novnc/novnc");
    return keepConnected(`${domain.name}/screen`, setStatus, (socket) => {
      viewer.current = Object.assign(new RFB(element, socket), { scaleViewport: true, background: "#000" });
      viewer.current.focus();
    });
  }
  /** For phones, which show no keyboard for a picture, and for pasting. */
  function typeLine(event) {
    event.preventDefault();
    const RETURN = 0xff0d;
    const keys = [...event.target.line.value].map((letter) => letter.codePointAt(0));
    [...keys, RETURN].forEach((key) => viewer.current?.sendKey(key));
    event.target.reset();
  }
  return html`<${Viewer} open=${open}>
    <form onSubmit=${typeLine}>
      <input name="line" aria-label="Type a line" placeholder="Type a line" autocomplete="off" autocapitalize="off" />
    </form>
    <button onClick=${() => viewer.current?.sendCtrlAltDel()}>Ctrl+Alt+Del</button>
  <//>`;
}
