"""Runs the manual's how-to pages. The fixtures, waits and assertions that the pages omit are here."""

from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from threading import Thread
from typing import Any

from desk import HOSTS, each, manual, page, sh, succeeds, vpsctl, wait

WEB1 = "10.78.0.11"


def web1(host: str | None = None) -> Any:
    return vpsctl("domain show web1", host)


def web1_boot_id() -> str:
    return wait("the page of web1", lambda: page(WEB1, patience=5))["boot_id"]


# On one machine, after the quick start: web1 runs Debian.


def images(host: str) -> None:
    manual("images.md#Reinstall a domain", host, blocks=[1])
    sh(f"sha512sum debian13.qcow2 | ssh {host} 'cat > SHA512SUMS'")
    manual("images.md#Import a file", host)
    volume = vpsctl("volume show web1-0", host)["uid"]
    manual("images.md#Reinstall a domain", host, blocks=[2, 3])
    assert vpsctl("volume show web1-0", host)["uid"] != volume


def delete_image(host: str) -> None:
    manual("images.md#Update or delete an image", host)
    assert "images/debian13" not in [image["name"] for image in vpsctl("image list", host)]


def image_from_url(host: str) -> None:
    digest = sh("mkdir -p www; head -c 4M /dev/urandom | tee www/appliance.raw | sha256sum").split()[0]
    handler = partial(SimpleHTTPRequestHandler, directory="www")
    with HTTPServer(("10.77.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://10.77.0.1:{server.server_port}/appliance.raw"
        manual("images.md#Import from a URL", host, URL=url, SHA256=digest)
        server.shutdown()
    assert vpsctl("image show appliance", host)["visibility"] == "private"
    manual("images.md#Visibility", host)
    assert vpsctl("image show appliance", host)["visibility"] == "public"


def rescue(host: str) -> None:
    """Leaves web1 stopped."""
    for block, volumes in ((1, 2), (2, 1)):
        manual("troubleshooting.md#Rescue a domain", host, blocks=[block])
        assert web1(host)["state"] == "running"
        assert len(vpsctl("volume list --domain web1", host)) == volumes
    vpsctl("domain stop web1 --force", host)


def networks(host: str) -> None:
    manual("networking.md#Create a network", host)
    vpsctl("domain stop mail1 --force", host)
    manual("networking.md#IPv6", host)
    assert "203.0.113." in manual("networking.md#Additional addresses", host, blocks=[1, 2])
    manual("networking.md#Additional addresses", host, blocks=[3])
    manual("networking.md#VLANs", host)
    manual("networking.md#Anti-spoofing", host)
    domain = vpsctl("domain show mail1", host)
    assert domain["addresses"][0] == "192.0.2.100" and domain["spec"]["firewall"]["source_check"] == "off"
    vpsctl("domain delete mail1 --yes", host)


# On three machines: web1 is a small guest on host3, and each task leaves it running there.


def monitoring() -> None:
    manual("capacity.md#Check free capacity")
    log = manual("monitoring.md#Check a node manually").splitlines()
    for module in ("::storage::", "::domain::start"):
        assert any(module in line and " operation=" in line for line in log), log
    assert all(line.count(" domain=") <= 1 for line in log), log
    address = HOSTS["host3"]
    manual("monitoring.md#Metrics", "host3", blocks=[1], ADDRESS=address)
    wait("the pool's metrics", lambda: succeeds(f"curl -sS http://{address}:7491/metrics | grep ^drover_pool_limit"))
    manual("monitoring.md#Metrics", blocks=[2], ADDRESS=address)


def firewall() -> None:
    manual("networking.md#Firewall", blocks=[1, 2, 3, 4])
    assert page(WEB1)
    manual("networking.md#Firewall", blocks=[5])
    wait("port 80 to close", lambda: not page(WEB1, patience=2))
    vpsctl("firewall allow web1 in tcp/80")
    web1_boot_id()


def pools() -> None:
    manual("storage.md#Pools")
    manual("storage.md#Add a pool", "host2", blocks=[1, 2])
    wait("the new pool", lambda: [pool["state"] for pool in vpsctl("pool list")] == ["ready"] * 4)
    manual("storage.md#Add a pool", blocks=[3])


def volumes() -> None:
    manual("storage.md#Volumes", blocks=[1, 2, 3])
    manual("storage.md#Resize a disk")
    volume = vpsctl("volume show data")
    assert (volume["domain"], volume["size_bytes"]) == ("domains/web1", 2 << 30)
    manual("storage.md#Volumes", blocks=[4, 5])
    assert len(vpsctl("volume list --node host3")) == 1


def snapshots_and_backups() -> None:
    def disk() -> str:
        return f"/dev/drover/drover_volume_{vpsctl('volume show web1-0')['uid']}"

    def write(text: str) -> None:
        sh(f"printf {text} | dd of={disk()} conv=fsync,nocreat", "host3")

    write("old")
    manual("storage.md#Snapshots", blocks=[1, 2])
    manual("backups.md#Local backups")
    for section, blocks in (("storage.md#Snapshots", [3, 4]), ("backups.md#Restore a local backup", None)):
        write("new")
        manual(section, blocks=blocks)
        assert sh(f"head -c 3 {disk()}", "host3") == "old"
        web1_boot_id()
    assert vpsctl("snapshot list") == []


def migration_and_placement() -> None:
    boot = web1_boot_id()
    manual("migration.md#Migrate a domain")
    assert web1()["node"] == "nodes/host2"
    manual("cluster.md#Placement", blocks=[1, 2])
    manual("migration.md#Drain a node")
    assert web1()["node"] == "nodes/host3" and web1_boot_id() == boot
    manual("cluster.md#Placement", blocks=[3])
    manual("cluster.md#Controllers")
    manual("cluster.md#Balance")
    vpsctl("cluster policy set balance=off")


def troubleshooting() -> None:
    manual("troubleshooting.md#A domain cannot be placed", status=5)
    vpsctl("domain create blank1 --memory 128MiB --disk size=16MiB --node host2")
    wait("the blank disk", lambda: vpsctl("volume show blank1-0")["state"] == "ready")
    assert not succeeds("vpsctl domain start blank1")
    manual("troubleshooting.md#A domain does not boot")
    vpsctl("domain delete blank1 --yes")
    sh("ip link set br0 down", "host3")
    wait("the network fault", lambda: "DOMAIN_NETWORK_DOWN" in sh("vpsctl -o json events --subject domains/web1"))
    manual("troubleshooting.md#A guest is unreachable")
    manual("troubleshooting.md#First steps", blocks=[2])
    sh("ip link set br0 up", "host3")
    web1_boot_id()


def leaked_token() -> None:
    def status(words: str) -> int:
        return int(sh(f"DROVER_TOKEN_FILE=helpdesk.token vpsctl {words} >&2 && echo 0 || echo $?"))

    manual("security.md#Tokens and roles")
    assert (status("domain list"), status("node drain host1")) == (0, 9)
    wait("the audit entry", lambda: any(entry["token"] == "tokens/helpdesk" for entry in vpsctl("audit")))
    assert "DrainNode" in manual("security.md#A token has leaked")
    assert status("domain list") == 9


def upgrade(heading: str, hosts: list[str]) -> None:
    """Upgrades the hosts in parallel."""
    each(lambda host: manual(f"upgrading.md#{heading}", blocks=[1], HOST=host), hosts)
    wait("all checks to pass", lambda: succeeds("vpsctl doctor"))
    manual(f"upgrading.md#{heading}", blocks=[2], HOST=hosts[0])
