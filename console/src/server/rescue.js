// @ts-check
// Regaining access to a server: the rescue system, and a new password.

import {
  api,
  Button,
  Card,
  Checkbox,
  Code,
  component,
  html,
  may,
  openForm,
  Secret,
  Select,
  TextField,
  useApi,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { can, isAtRest, pageOf, serverName, titleOf, useImages } from "./model.js";
import { sshCommand } from "./nat.js";

/** @param {import("./model.js").TabProps} props */
export const Rescue = ({ domain }) =>
  html`${may("EnterRescue") && (domain.rescueImage ? InRescue(domain) : RescueOffer(domain))}
  ${may("SetGuestPassword") && Password(domain)}`;

/** @param {Api.Domain} domain */
const RescueOffer = (domain) =>
  Card({
    title: "Rescue system",
    text: "If the server no longer boots, start a separate Linux system with a one-time password. Your disks are attached to it unchanged, so you can repair them or copy data.",
    actions: Button({ label: "Start rescue system", tone: "primary", run: () => enterRescue(domain) }),
  });

/** @param {Api.Domain} domain */
const InRescue = (domain) =>
  Card({
    title: "The server is in rescue mode",
    text: "If you have lost the one-time password, leave the rescue system and start it again.",
    actions: EndRescueButton(domain),
    children: html`<ol class="steps">
      <li>
        Sign in with the one-time password, over SSH or in the <a href=${pageOf(domain.name, "console")}>console</a>.
      </li>
      <li>Find your disks. They come after the rescue system's own.${Code("lsblk -o NAME,SIZE,FSTYPE,MOUNTPOINT")}</li>
      <li>Mount your system's partition, using its name instead of vdb1.${Code("mount /dev/vdb1 /mnt")}</li>
    </ol>`,
  });

const RescueImage = component((/** @type {{ domain: Api.Domain }} */ { domain }) => {
  const settings = useApi("GetSettings", {}, 60_000);
  const images = useImages(domain, "disk").data?.filter(
    ({ details }) => !/windows|freebsd/.test(details?.osFamily ?? ""),
  );
  const standard = settings.data?.rescueAvailable ? [{ value: "", label: "Standard rescue system" }] : [];
  const others = images?.map((image) => ({ value: image.stableName ?? image.name, label: titleOf(image) }));
  const options = (settings.data || settings.error) && others && [...standard, ...others];
  return Select({ label: "Image", name: "image", options, none: "No image is available" });
});

/** @param {Api.Domain} domain */
function enterRescue(domain) {
  const { name, addresses } = domain;
  openForm({
    title: `Start the rescue system on ${serverName(domain)}`,
    confirm: "Restart in rescue mode",
    body: html`<p>The server is restarted, and its services are unavailable until you leave the rescue system.</p>
      ${RescueImage({ domain })}`,
    async run(form) {
      const { operation, user, password } = await api("EnterRescue", { name, image: form.text("image") });
      track(operation, "The rescue system is running.");
      if (!password) return html`<p>The password was lost in transit. Leave the rescue system and start it again.</p>`;
      return html`<p>The rescue system is starting. Sign in as <strong>${user}</strong>, over SSH or in the console.</p>
        ${Secret({ label: "One-time password", value: password })} ${addresses && Code(sshCommand(domain, user))}
        <small>SSH may warn that the host key has changed, because the rescue system has its own.</small>`;
    },
  });
}

/** @param {Api.Domain} domain */
export function EndRescueButton(domain) {
  const { name } = domain;
  const ask = () =>
    openForm({
      title: "Leave the rescue system",
      confirm: "Restart normally",
      body: html`<p>
        The server restarts from its own disks. Files that you saved in the rescue system itself, and not on your disks,
        will be lost.
      </p>`,
      run: async () =>
        track(
          await api("EndRescue", { name, allowRestart: true }),
          `${serverName(domain)} has left the rescue system.`,
        ),
    });
  return can(domain, "EndRescue") && Button({ label: "Leave rescue system", run: ask });
}

/** @param {Api.Domain} domain */
function Password(domain) {
  const { name, spec } = domain;
  const restart = Checkbox({
    label: "Restart the server if necessary",
    name: "restart",
    checked: true,
    hint: "A server that runs qemu-guest-agent needs no restart.",
  });
  const user = spec?.guestSystem === "GUEST_SYSTEM_WINDOWS" ? "Administrator" : "root";
  const ask = () =>
    openForm({
      title: `Set a password on ${serverName(domain)}`,
      confirm: "Set password",
      body: html`${TextField({ label: "User", name: "user", value: user })}
      ${TextField({ label: "New password", name: "password", type: "password", autocomplete: "new-password" })}
      ${!isAtRest(domain) && restart}`,
      async run(form) {
        const allowRestart = form.checked("restart") || isAtRest(domain);
        const request = { name, user: form.text("user"), password: form.exact("password"), allowRestart };
        const { atNextBoot, operation } = await api("SetGuestPassword", request);
        track(operation, atNextBoot ? "The password takes effect once the server has booted." : "The password is set.");
      },
    });
  return Card({
    title: "Password",
    text: "Set a new password for an account of the server's operating system.",
    actions: Button({ label: "Set password", run: ask }),
  });
}
