// @ts-check
// The sections that customers see.

import { ServerList } from "../server/list.js";
import { FloatingAddresses } from "./floating-addresses.js";
import { Images } from "./images.js";
import { Networks } from "./networks.js";
import { SshKeys } from "./ssh-keys.js";
import { Tokens } from "./tokens.js";

/**
 * The account's pages need a call that a link to one server does not permit.
 * @type {import("../ui/kit.js").Section[]}
 */
export const SECTIONS = [
  { path: "servers", title: "Servers", icon: "server", needs: "ListDomains", page: ServerList },
  { path: "images", title: "Images and ISOs", icon: "disc", needs: "DownloadImage", page: Images },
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
  { path: "ssh-keys", title: "SSH keys", group: "Security", icon: "key", needs: "CreateSshKey", page: SshKeys },
  { path: "api-tokens", title: "API tokens", group: "Security", icon: "lock", needs: "CreateToken", page: Tokens },
  { path: "search", needs: "ListDomains", page: ServerList },
];
