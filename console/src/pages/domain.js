// One domain: what it is, what it has used, its console and screen, its snapshots and its past.

import { DomainActions, SnapshotActions } from "../actions.js";
import { may, useData, useList } from "../api.js";
import { Charts } from "../charts.js";
import { capital, duration, plural, short, size, stateOf, time, word } from "../format.js";
import { Screen, SerialConsole } from "../guest.js";
import { Ago, Badge, Facts, Gauge, html, Loaded, Name, Table } from "../widgets.js";
import { Events, Operations } from "./activity.js";

/** Each with the call that it needs. */
const TABS = [
  ["overview", Overview, "GetDomain"],
  ["console", SerialConsole, "AttachConsole"],
  ["screen", Screen, "AttachScreen"],
  ["snapshots", Snapshots, "ListSnapshots"],
  ["activity", Activity, "ListOperations"],
];

export function DomainPage({ name, tab }) {
  const tabs = TABS.filter(([, , method]) => may(method));
  const [open, Tab] = tabs.find(([key]) => key === tab) ?? TABS[0];
  const link = ([key]) => html`<a href="#/${name}/${key}" aria-current=${key === open && "page"}>${capital(key)}</a>`;
  return html`<${Loaded} from=${useData(name, 2000)}>
    ${(domain) =>
      html`<div class="title">
          <h1>
            ${short(name)}
            <${Badge} state=${stateOf(domain)} />${domain.rescueImage && html`<${Badge} state="rescue" />`}
          </h1>
          <${DomainActions} domain=${domain} />
        </div>
        <${Notes} domain=${domain} />
        <nav class="tabs" aria-label="Domain">${tabs.map(link)}</nav>
        <${Tab} domain=${domain} />`}
  <//>`;
}

function Notes({ domain }) {
  const { contract = {}, nextVcpus, nextMemoryBytes, spec } = domain;
  const notes = [
    contract.suspension && `Suspended: ${contract.suspension.reason}`,
    contract.deleteTime && `Terminated. The domain will be deleted on ${time(contract.deleteTime)}.`,
    contract.trafficPercent && `This month's traffic has reached ${contract.trafficPercent} % of the plan's allowance.`,
    (nextVcpus || nextMemoryBytes) &&
      `After the next restart, the domain will have ${plural(nextVcpus ?? spec.vcpus, "vCPU")} and ${size(nextMemoryBytes ?? spec.memoryBytes)}.`,
    domain.stateReason && capital(domain.stateReason),
    domain.operation &&
      html`<a href="#/${domain.operation}">An operation</a> is in progress. Wait for it to finish before making other
        changes.`,
  ];
  return notes.map((note) => note && html`<p class="note warn">${note}</p>`);
}

function Overview({ domain }) {
  const { spec, contract = {}, usage } = domain;
  const lines = (texts) => texts?.length > 0 && texts.map((text) => html`<div>${text}</div>`);
  const facts = {
    Addresses: lines(
      domain.addresses?.map((address) => [address, contract.reverseDns?.[address]].filter(Boolean).join(" · ")),
    ),
    Size: `${plural(spec.vcpus, "vCPU")}, ${size(spec.memoryBytes)}`,
    Disks: lines(
      spec.disks?.filter((disk) => !disk.uefiVariables).map((disk) => `${size(disk.sizeBytes)} ${short(disk.image)}`),
    ),
    "Host name": spec.cloudInit?.hostName,
    Plan: contract.plan && `${short(contract.plan)}, version ${contract.planVersion}`,
    Bandwidth: contract.bitsPerSecond && `${contract.bitsPerSecond / 1e6} Mbit/s`,
    Node: domain.node && html`<${Name} of=${domain.node} />`,
    Uptime: usage?.uptime && duration(parseFloat(usage.uptime)),
    Created: html`<${Ago} at=${domain.createTime} />`,
    "Billing id": domain.externalId,
    Labels: lines(Object.entries(spec.labels ?? {}).map((label) => label.join("="))),
  };
  return html`<${Facts} of=${facts} />
    <h2>Last 24 hours</h2>
    <${Loaded} from=${useData(`${domain.name}/usage`, 30_000)}>
      ${({ records, month: { trafficBytes: used, trafficLimitBytes: limit } }) =>
        html`<${Charts} records=${records} />
          <div class="card">
            <${Gauge}
              label="Traffic this month"
              used=${used}
              total=${limit}
              text="${size(used)}${limit ? ` of ${size(limit)}` : ", no limit"}"
            />
          </div>`}
    <//>`;
}

function Snapshots({ domain }) {
  const columns = {
    Name: (snapshot) => short(snapshot.name),
    State: (snapshot) => html`<${Badge} state=${word(snapshot.state)} />`,
    Created: (snapshot) => html`<${Ago} at=${snapshot.createTime} />`,
    Actions:
      may("RestoreSnapshot") && ((snapshot) => html`<${SnapshotActions} domain=${domain} snapshot=${snapshot} />`),
  };
  return html`<${Loaded} from=${useList("snapshots", { domain: domain.name })}>
    ${({ items }) => html`<${Table} rows=${items} columns=${columns} empty="No snapshots." />`}
  <//>`;
}

function Activity({ domain }) {
  return html`<${Operations} target=${domain.name} count=${30} /> ${
      may("ListEvents") &&
      html`<h2>Events</h2>
        <${Events} subject=${domain.name} count=${30} />`
    }`;
}
