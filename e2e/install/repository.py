"""A bare host installs a release from its apt repository, and upgrades to the next one while a guest runs."""

import functools
import http.server
import re
import threading

from desk import DISK, create_small_guest, manual, page, run_steps, sh, troubles, vpsctl, wait

HOST = "host1"
GUEST = "10.78.0.50"
SERVER = ("10.77.0.1", 8080)


def publish(release: str) -> str:
    """Serves a release's files, and returns its version."""
    sh(f"ln -sfn {release} published")
    assert "Packages: OK" in manual("apt.md#Verify the files", DIRECTORY="published")
    # The manual's command accepts a partial download, but a release must be complete.
    sh("cd published; sha256sum -c SHA256SUMS")
    return str(sh("dpkg -f published/vpsctl_*.deb Version"))


def install() -> None:
    publish("first")
    # Debian's own repositories cannot be reached from the lab.
    sh("rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*", HOST)
    manual("apt.md#Add the repository", HOST, URL="http://{}:{}".format(*SERVER))
    assert "/usr/share/doc/vpsctl/CHANGELOG.md" in sh("dpkg --listfiles vpsctl", HOST).split()
    sh(f"vpsctl setup --yes --disk {DISK} --address 10.77.0.101", HOST)
    create_small_guest("web1", HOST, GUEST, HOST)


def a_changed_index_is_rejected() -> None:
    sh("mkdir -p changed; sed s/Drover/Other/ next/InRelease >changed/InRelease; ln -sfn changed published")
    assert "signature" in sh("! apt-get update --error-on=any 2>&1", HOST)


def upgrade() -> None:
    before, daemons = wait("the guest's page", lambda: page(GUEST)), "pidof drover-agent drover-controller"
    old, version = sh(daemons, HOST).split(), publish("next")
    plan = sh("apt-get update; apt-get --simulate install drover-agent", HOST)
    assert re.findall(r"^Inst (\S+)", plan, re.MULTILINE) == ["drover-agent"], plan
    manual("apt.md#Upgrade", HOST)
    assert sh("dpkg-query -Wf '${Version} ' 'drover-*' vpsctl", HOST).split() == [version] * 3
    assert not set(old) & set(sh(daemons, HOST).split())
    wait("a healthy cluster", lambda: "error" not in troubles(host=HOST).values())
    assert vpsctl("domain show web1", HOST)["state"] == "running"
    after = wait("the guest's page", lambda: page(GUEST))
    assert (after["boot_id"], after["corrupt"]) == (before["boot_id"], "0")


def the_controller_deletes_a_backup_in_a_directory() -> None:
    """It runs in its unit's sandbox, and as another user than the agent that has written the backup."""
    sh("install -d -o drover /mnt/backups; vpsctl backup key create master.key", HOST)
    vpsctl("backup target create local --key-file master.key --directory /mnt/backups", HOST)
    vpsctl("backup create web1 --target local", HOST)
    vpsctl("domain delete web1 --force --yes", HOST)
    vpsctl(f"backup delete {vpsctl('backup list', HOST)[0]['name']} --yes", HOST)
    wait("an empty target", lambda: sh("find /mnt/backups -path '*/manifests/*'", HOST) == "")


if __name__ == "__main__":
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory="published")
    threading.Thread(target=http.server.ThreadingHTTPServer(SERVER, handler).serve_forever, daemon=True).start()
    run_steps([HOST], [install, a_changed_index_is_rejected, upgrade, the_controller_deletes_a_backup_in_a_directory])
