// The web UI's entry point.

import { render } from "preact";
import { App } from "./ui/app.js";
import { html } from "./widgets.js";

render(html`<${App} />`, document.getElementById("app"));
