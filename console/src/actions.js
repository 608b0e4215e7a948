// What can be done to a domain. A token is offered what its role may do.

import { call, change, finished, may, session, useList } from "./api.js";
import { GIB, MIB, number, short, stateOf } from "./format.js";
import { Action, Ask, Field, html, notify } from "./widgets.js";

const ID = {
  pattern: "[a-z0-9]([a-z0-9\\-]*[a-z0-9])?",
  title: "Lowercase letters, digits and hyphens",
  autocapitalize: "off",
};

const run = async (path, body) => finished(await change(path, body));
const isAtRest = (domain) => /STOPPED|FAILED|SAVED/.test(domain.state);
const followInBackground = (operation) => void finished(operation).catch((error) => notify(error.message, "bad"));
const keysOf = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter((line) => line && !line.startsWith("#"));

/** Does what needs a stopped domain. When that is refused, one that ran runs again. */
async function whileStopped(domain, work) {
  if (isAtRest(domain)) return work();
  await run(`${domain.name}:stop`);
  try {
    await work();
  } catch (error) {
    await run(`${domain.name}:start`).catch(() => {});
    throw error;
  }
}

function Choice({ label, name, of, first }) {
  const { data } = useList(of);
  const names = (data?.items ?? []).map((item) => item.name).sort((a, b) => (b === first) - (a === first));
  return html`<label>
    ${label}
    <select name=${name} required>
      ${names.map((name) => html`<option key=${name} value=${name}>${short(name)}</option>`)}
      ${data && !names.length && html`<option value="">There are no ${of} yet</option>`}
    </select>
  </label>`;
}

const Keys = ({ label }) =>
  html`<label>${label}<textarea name="keys" rows="3" placeholder="ssh-ed25519 AAAA…" /></label>`;

function Sizes({ vcpus, memory, disk, diskMin = 0 }) {
  return html`<div class="fields">
    <${Field} label="vCPUs" name="vcpus" type="number" min="1" max="64" defaultValue=${vcpus} />
    <${Field} label="Memory, MiB" name="memory" type="number" min="32" defaultValue=${memory} />
    ${disk > 0 && html`<${Field} label="Disk, GiB" name="disk" type="number" step="any" min=${diskMin} defaultValue=${disk} />`}
  </div>`;
}

const sizesOf = ({ vcpus, memory, disk }) => ({
  vcpus: Number(vcpus),
  memoryBytes: memory * MIB,
  disks: disk ? [{ sizeBytes: Math.round((disk * GIB) / MIB) * MIB }] : [],
});

export function CreateDomain() {
  async function create(form) {
    const spec = {
      ...sizesOf(form),
      interfaces: [{ network: form.network }],
      cloudInit: { sshAuthorizedKeys: keysOf(form.keys) },
    };
    spec.disks[0].image = form.image;
    if (form.tenant) spec.labels = { tenant: form.tenant };
    const operation = await change("domains", { domain: { name: `domains/${form.domain}`, spec } });
    location.hash = `#/${operation.target}`;
    followInBackground(operation);
  }
  return html`<${Ask} label="Create domain" tone="primary" title="Create a domain" confirm="Create" run=${create}>
    <div class="fields">
      <${Field} label="Name" name="domain" ...${ID} />
      <${Field} label="Tenant (optional)" name="tenant" required=${false} ...${ID} />
    </div>
    <div class="fields">
      <${Choice} label="Image" name="image" of="images" />
      <${Choice} label="Network" name="network" of="networks" />
    </div>
    <${Sizes} vcpus=${1} memory=${1024} disk=${10} />
    <${Keys} label="SSH keys, one per line" />
  <//>`;
}

export function DomainActions({ domain }) {
  if (["suspended", "terminated"].includes(stateOf(domain))) return null;
  const hasDisk = Boolean(domain.spec.disks);
  const offers = [
    [Start, "StartDomain", isAtRest(domain)],
    [Stop, "StopDomain", !isAtRest(domain)],
    [Resize, "ResizeDomain", true],
    [Snapshot, "CreateSnapshot", hasDisk],
    [Migrate, "MigrateDomain", true],
    [Password, "SetGuestPassword", !isAtRest(domain) || Boolean(domain.spec.cloudInit)],
    [domain.rescueImage ? EndRescue : Rescue, "RescueDomain", hasDisk],
    [Reinstall, "ReinstallDomain", hasDisk],
  ];
  const button = ([Offer, method, applies]) =>
    applies && may(method) && html`<${Offer} key=${method} domain=${domain} id=${short(domain.name)} />`;
  return html`<div class="buttons">${offers.map(button)}</div>`;
}

const Start = ({ domain }) => html`<${Action} class="primary" run=${() => run(`${domain.name}:start`)}>Start<//>`;

function Stop({ domain, id }) {
  const stop = (form) => change(`${domain.name}:stop`, { force: Boolean(form.force) }).then(followInBackground);
  return html`<${Ask} label="Stop" title="Stop ${id}" confirm="Stop" run=${stop}>
    <p>The guest gets a shutdown signal. If it is still running after one minute, it is powered off.</p>
    <label class="check"><input type="checkbox" name="force" />Power off immediately</label>
  <//>`;
}

function Resize({ domain, id }) {
  const { vcpus, memoryBytes, disks } = domain.spec;
  const disk = number(disks?.[0].sizeBytes) / GIB;
  const resize = async (form) => notify(`${id}: ${(await run(`${domain.name}:resize`, sizesOf(form))).statusMessage}`);
  return html`<${Ask} label="Resize" title="Resize ${id}" confirm="Resize" run=${resize}>
    <p>
      The disk grows immediately and cannot be shrunk. vCPUs and memory are added at once if the guest allows it, and
      otherwise at the next restart.
    </p>
    <${Sizes}
      vcpus=${domain.nextVcpus ?? vcpus}
      memory=${(domain.nextMemoryBytes ?? memoryBytes) / MIB}
      disk=${disk}
      diskMin=${disk}
    />
  <//>`;
}

function Snapshot({ domain, id }) {
  const { tenant } = session.me.token;
  async function take(form) {
    await run("snapshots", { name: `snapshots/${tenant ? `${tenant}--` : ""}${form.snapshot}`, domain: domain.name });
    location.hash = `#/${domain.name}/snapshots`;
  }
  const now = new Date().toISOString().slice(0, 16).replace(/\D/g, "");
  return html`<${Ask} label="Snapshot" title="Take a snapshot of ${id}" confirm="Take snapshot" run=${take}>
    <${Field} label="Name" name="snapshot" defaultValue="${id}-${now}" ...${ID} />
  <//>`;
}

export function SnapshotActions({ domain, snapshot }) {
  const id = short(snapshot.name);
  async function restore() {
    await whileStopped(domain, () => run(`${snapshot.name}:restore`));
    if (!isAtRest(domain)) await run(`${domain.name}:start`);
    notify(`${id} was restored.`);
  }
  return html`<span class="buttons">
    <${Ask} label="Restore" title="Restore ${id}" confirm="Restore" danger run=${restore}>
      <p>All data written since the snapshot will be lost. A running domain will be restarted.</p>
    <//>
    <${Ask} label="Delete" title="Delete ${id}" confirm="Delete" danger run=${() => call("DELETE", snapshot.name)} />
  </span>`;
}

function Migrate({ domain, id }) {
  const migrate = async () => (location.hash = `#/${(await change(`${domain.name}:migrate`)).name}`);
  return html`<${Ask} label="Migrate" title="Migrate ${id}" confirm="Migrate" run=${migrate}>
    <p>The scheduler selects the destination node. A running domain is migrated live.</p>
  <//>`;
}

function Password({ domain, id }) {
  async function set({ user, password, restart }) {
    const request = { user, password, allowRestart: Boolean(restart) || isAtRest(domain) };
    const { atNextBoot, operation } = await change(`${domain.name}:setGuestPassword`, request);
    if (operation) await finished({ name: operation });
    notify(atNextBoot ? `The password takes effect once ${id} has booted.` : "The password is set.");
  }
  const restart = html`<label class="check">
    <input type="checkbox" name="restart" defaultChecked />Restart ${id} if it has no guest agent
  </label>`;
  return html`<${Ask} label="Password" title="Set a password in ${id}" confirm="Set password" run=${set}>
    <${Field} label="User" name="user" defaultValue="root" />
    <${Field} label="New password" name="password" type="password" autocomplete="new-password" />
    ${!isAtRest(domain) && restart}
  <//>`;
}

function Rescue({ domain, id }) {
  const rescue = (form) => whileStopped(domain, () => run(`${domain.name}:rescue`, form));
  return html`<${Ask} label="Rescue" title="Rescue ${id}" confirm="Restart in rescue mode" run=${rescue}>
    <p>The domain restarts from this image. Its disks are unchanged and can be mounted in the rescue system.</p>
    <${Choice} label="Image" name="image" of="images" />
  <//>`;
}

function EndRescue({ domain, id }) {
  const end = () => whileStopped(domain, () => run(`${domain.name}:endRescue`)).then(() => run(`${domain.name}:start`));
  return html`<${Ask} label="End rescue" title="End rescue mode for ${id}" confirm="Restart" run=${end}>
    <p>The domain restarts from its own disks.</p>
  <//>`;
}

function Reinstall({ domain, id }) {
  async function reinstall({ image, keys, password }) {
    const rootPassword = password || undefined;
    await whileStopped(domain, () =>
      run(`${domain.name}:reinstall`, { image, rootPassword, cloudInit: { sshAuthorizedKeys: keysOf(keys) } }),
    );
    await run(`${domain.name}:start`);
    notify(`${id} was reinstalled.`);
  }
  return html`<${Ask} label="Reinstall" title="Reinstall ${id}" confirm="Erase and reinstall" danger run=${reinstall}>
    <p>All data on the boot disk will be erased. Keep this page open until the domain is running again.</p>
    <${Choice} label="Image" name="image" of="images" first=${domain.spec.disks[0].image} />
    <${Keys} label="New SSH keys (leave empty to keep the current keys)" />
    <label>New root password (optional)<input name="password" type="password" autocomplete="new-password" /></label>
    <${Field} label="Type ${id} to confirm" pattern=${id} autocapitalize="off" />
  <//>`;
}
