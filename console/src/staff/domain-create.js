// @ts-check
// The dialog that creates a domain without a plan.

import { api, follow, GIB, html, navigate, NumberField, openForm, short, TextArea } from "../ui/kit.js";
import { IdField, readKeys, readName, Row } from "./parts/forms.js";
import { ImageSelect, isInstallable, NetworkSelect, TenantField } from "./parts/pickers.js";
import { Quantity, readSize, SIZES } from "./parts/quantity.js";

export function createDomain() {
  const sized = { units: SIZES, unit: "GiB" };
  openForm({
    title: "Create a domain",
    confirm: "Create",
    wide: true,
    body: [
      html`<p>This domain has no plan, and so no limits or traffic allowance. To sell a VPS, order it instead.</p>`,
      Row(IdField("web1"), TenantField({ label: "Tenant", name: "tenant", optional: true })),
      Row(
        ImageSelect({ label: "Image", name: "image", only: isInstallable }),
        NetworkSelect({ label: "Network", name: "network" }),
      ),
      Row(
        NumberField({ label: "vCPUs", name: "vcpus", value: 1, min: 1, max: 64 }),
        Quantity({ label: "Memory", name: "memory", value: GIB, ...sized }),
        Quantity({ label: "Disk", name: "disk", value: 10 * GIB, ...sized }),
      ),
      TextArea({ label: "SSH keys", name: "keys", optional: true, rows: 3, placeholder: "ssh-ed25519 AAAA…" }),
    ],
    async run(form) {
      const spec = {
        vcpus: form.number("vcpus"),
        memoryBytes: readSize(form, "memory"),
        disks: [{ image: form.text("image"), sizeBytes: readSize(form, "disk") }],
        interfaces: [{ network: form.text("network") }],
        cloudInit: { sshAuthorizedKeys: readKeys(form, "keys") },
        labels: form.text("tenant") ? { tenant: form.text("tenant") } : undefined,
      };
      const operation = await api("CreateDomain", { domain: { name: readName(form, "domains"), spec } });
      navigate(`servers/${short(operation.target)}`);
      follow(operation);
    },
  });
}
