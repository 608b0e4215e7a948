// @ts-check
// The sections that customers see.

import { ServerList } from "../server/list.js";
import { Costs } from "./costs.js";
import { Firewalls } from "./firewalls.js";
import { FloatingAddresses } from "./floating-addresses.js";
import { Images } from "./images.js";
import { Networks } from "./networks.js";
import { OrderPage } from "./order.js";
import { SshKeys } from "./ssh-keys.js";
import { Tokens } from "./tokens.js";
import { Volumes } from "./volumes.js";

/**
 * The account's pages need a call that a link to one server does not permit.
 * @type {import("../ui/kit.js").Section[]}
 */
export const SECTIONS = [
  { path: "servers", title: "Servers", icon: "server", needs: "ListDomains", page: ServerList },
  { path: "volumes", title: "Volumes", icon: "archive", needs: "OrderDomain", page: Volumes },
  { path: "images", title: "Images and ISOs", icon: "disc", needs: "DownloadImage", page: Images },
  { path: "costs", title: "Costs", icon: "chart", needs: "OrderDomain", page: Costs },
  {
    path: "floating-addresses",
    title: "Floating addresses",
    group: "Networking",
    icon: "globe",
    needs: "CreateFloatingAddress",
    page: FloatingAddresses,
  },
  {
    path: "networks",
    title: "Private networks",
    group: "Networking",
    icon: "network",
    needs: "CreateNetwork",
    page: Networks,
  },
  {
    path: "firewalls",
    title: "Shared firewalls",
    group: "Networking",
    icon: "shield",
    needs: "OrderDomain",
    page: Firewalls,
  },
  { path: "ssh-keys", title: "SSH keys", group: "Security", icon: "key", needs: "CreateSshKey", page: SshKeys },
  { path: "api-tokens", title: "API tokens", group: "Security", icon: "lock", needs: "CreateToken", page: Tokens },
  { path: "order", needs: "OrderDomain", page: OrderPage },
  { path: "search", needs: "ListDomains", page: ServerList },
];
