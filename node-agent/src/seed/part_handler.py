"""Drover's cloud-init part handler: keeps the domain's SSH keys usable, and its old passwords unset.

cloud-init calls it after it has decoded, fetched, rendered and merged the user data, and before any
module runs. It edits that merged configuration, so the form of the user data does not matter.

Must run on Python 3.6 and cloud-init 20.4.
"""

import copy
import os
from typing import Any

from cloudinit import helpers, safeyaml, util
from cloudinit.distros import ug_util

# The agent replaces this line.
IGNORES_PASSWORDS = False

PASSWORD_KEYS = ("passwd", "hashed_passwd", "plain_text_passwd")
KEY_SOURCES = ("ssh_authorized_keys", "ssh_import_id")

ROOT_HASH = "grep ^root: /etc/shadow | cut -d: -f1,2"
SAVED = "/run/drover-root-password"
SAVE_ROOT_PASSWORD = f"(umask 077; {ROOT_HASH} > {SAVED})"
RESTORE_ROOT_PASSWORD = f'[ "$({ROOT_HASH})" = "$(cat {SAVED})" ] || chpasswd -e < {SAVED}; rm -f {SAVED}'

# cloud-init merges the user data again at every boot.
frequency = "always"


def list_types() -> "list[str]":
    # No part has this type, but only a handler with a type is called at the end.
    return ["text/x-drover"]


def handle_part(cloud: Any, content_type: str, _filename: Any, _payload: Any) -> None:
    if content_type != "__end__":
        return
    path = cloud.get_ipath_cur("cloud_config")
    given = util.read_conf(path)
    config = copy.deepcopy(given)
    if IGNORES_PASSWORDS:
        remove_passwords(config)
        keep_root_password(cloud, config)
    if "users" in config:
        add_keys(cloud, config)
    if config != given:
        util.write_file(path, "#cloud-config\n" + safeyaml.dumps(config), 0o600)


def add_keys(cloud: Any, config: Any) -> None:
    """cloud-init installs the keys only for the default user, which `users` may omit."""
    merged = helpers.ConfigMerger(paths=cloud.paths, base_cfg=cloud.cfg).cfg
    keys = cloud.get_public_ssh_keys()
    if not keys or not util.get_cfg_option_bool(merged, "allow_public_ssh_keys", True):
        return
    merged["users"] = copy.deepcopy(config["users"])
    users, _groups = ug_util.normalize_users_groups(merged, cloud.distro)
    if any(user.get("default") for user in users.values()):
        return
    # The `ssh` module gives root the keys, and by default forbids their use.
    logins = [user for name, user in users.items() if name != "root" and can_log_in(user)]
    chosen = [user for user in logins if not any(user.get(key) for key in KEY_SOURCES)]
    needs_user = not chosen and util.get_cfg_option_bool(merged, "disable_root", True)
    if needs_user:
        chosen = [user for user in logins if user.get("sudo")][:1] or logins[:1]
    if not chosen and not needs_user:
        return
    for user in chosen:
        own = user.get("ssh_authorized_keys") or []
        own = [own] if isinstance(own, str) else own.values() if isinstance(own, dict) else own
        user["ssh_authorized_keys"] = [*own, *keys]
    for name, user in users.items():
        user.pop("default", None)
        user["name"] = name
    config["users"] = [*users.values()] if chosen else [*users.values(), "default"]


def can_log_in(user: Any) -> bool:
    has_no_shell = str(user.get("shell")).endswith(("nologin", "/false"))
    return not (has_no_shell or user.get("system") or user.get("ssh_redirect_user"))


def remove_passwords(config: Any) -> None:
    config.pop("password", None)
    config.pop("chpasswd", None)
    for section in ("users", "user", "system_info"):
        remove_user_passwords(config.get(section))


def remove_user_passwords(value: Any) -> None:
    if isinstance(value, dict):
        keys = {str(key).replace("-", "_"): key for key in value}
        if any(key in keys for key in PASSWORD_KEYS):
            # Alone, `lock_passwd: false` could unlock an account that has no password.
            for key in (*PASSWORD_KEYS, "lock_passwd"):
                value.pop(keys.get(key), None)
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            remove_user_passwords(item)


def keep_root_password(cloud: Any, config: Any) -> None:
    """Undoes a change of root's password by `bootcmd`, `runcmd` or a script."""
    if isinstance(config.get("bootcmd"), list):
        # These commands run in one shell.
        config["bootcmd"] = [SAVE_ROOT_PASSWORD, f"trap '{RESTORE_ROOT_PASSWORD}' EXIT", *config["bootcmd"]]
    # Scripts run in the order of their names, and `runcmd` becomes one of them.
    for name, command in (("!drover-save", SAVE_ROOT_PASSWORD), ("~drover-restore", RESTORE_ROOT_PASSWORD)):
        util.write_file(os.path.join(cloud.get_ipath_cur("scripts"), name), f"#!/bin/sh\n{command}\n", 0o700)
