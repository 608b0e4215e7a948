"""The quick start, images and networks, a volume group with more than a thousand volumes, and the removal of it all."""

import time
import uuid
from functools import partial, update_wrapper
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import manual_tasks
import setup_checks
from desk import DISK, manual, run_steps, say, sh, troubles, vpsctl, wait

HOST = "host1"
OUTSIDE = "198.18.0.1"
FILES = "find /etc /usr /var/lib /run -xdev \\( -ipath '*drover*' -o -path '*vpsctl*' \\) | grep -v -e /lvm/ -e /udev/ -e /run/systemd/ | sort"


def on_host(step):
    return update_wrapper(partial(step, HOST), step)


def copy_files():
    Path("files-before").write_text(sh(FILES, HOST))
    sh(f"scp *.deb key.pub debian13.qcow2 {HOST}:")


def install():
    manual("quick-start.md#Install", HOST, DISK=DISK)
    assert sh("sysctl -n vm.swappiness", HOST) == "10"


def a_vps_runs():
    """The lab has no internet: a mirror stands in for Debian's site, and an address behind the router for the world."""
    folder = "mirror/cloud.debian.org/images/cloud/trixie/latest"
    sh(f"mkdir -p {folder}; ln -sf $PWD/debian13.qcow2 {folder}/debian-13-generic-amd64.qcow2; cd {folder}; sha512sum *.qcow2 > SHA512SUMS")
    sh(f"ip address replace {OUTSIDE}/32 dev lo")
    with ThreadingHTTPServer(("", 0), partial(SimpleHTTPRequestHandler, directory="mirror")) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        vpsctl(f"image catalog set --mirror http://10.77.0.1:{server.server_port}", HOST)
        manual("quick-start.md#A first VPS", HOST)
        login = "ssh -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null debian@10.78.0.100"
        wait("its owner's login", lambda: sh(f"{login} hostname", check=False) == "web1")
        sh(f"{login} 'exec 3<>/dev/tcp/{OUTSIDE}/{server.server_port}'")
        assert "10.78.0.1" in sh(f"{login} 'resolvectl dns || cat /etc/resolv.conf'")
        server.shutdown()
    say("the VPS runs, and reaches an address behind its gateway")


def add_in_bulk(first, count):
    """Thin volumes as the agent makes them, in one change of LVM's list: one by one they take an emulated host hours."""
    volumes = "".join(
        f"""drover_volume_{uuid.uuid4()} {{ id = "{uuid.uuid4().hex}" status = ["READ", "WRITE", "VISIBLE"]
        flags = ["ACTIVATION_SKIP"] tags = ["drover"] creation_time = {int(time.time())} creation_host = "{HOST}" segment_count = 1
        segment1 {{ start_extent = 0 extent_count = 1 type = "thin" thin_pool = "thin" transaction_id = 1 device_id = {number} }} }}\n"""
        for number in range(first, first + count)
    )
    sh(f"seq -f 'create_thin %g' {first} {first + count - 1} | xargs -L 1 dmsetup message drover-thin-tpool 0", HOST)
    sh(f"vgcfgbackup -f list drover; sed -i '/logical_volumes {{/r /dev/stdin' list <<END\n{volumes}END\nvgcfgrestore --force --yes -f list drover", HOST)


def create(name):
    began = time.monotonic()
    vpsctl(f"volume create {name} --size 4MiB --node {HOST}", HOST)
    say(f"volume {sh('vgs --noheadings -o lv_count drover', HOST)} took {time.monotonic() - began:.1f} s")


def lvm_has_no_room_and_gets_more():
    small, large = (sh(f"truncate -s 64M {name}; modprobe loop; losetup --find --show {name}", HOST) for name in ("small", "large"))
    # As if the volume group had been made with LVM's default.
    sh(f"vgextend drover {small}; pvchange --yes --metadataignore y {DISK}", HOST)
    create("first")
    add_in_bulk(1000, 1000)
    archived = sh("ls /etc/lvm/archive", HOST)
    create("second")
    assert sh("ls /etc/lvm/archive", HOST) == archived
    wait("the doctor's warning", lambda: f"{HOST} lvm-metadata" in troubles(host=HOST))
    count, size, free = map(int, sh("vgs --noheadings --units b --nosuffix -o lv_count,mda_size,mda_free drover", HOST).split())
    holds = count * size // (size - 2 * free)
    say(f"the default area holds {holds} volumes")
    add_in_bulk(3000, holds - count - 15)
    wait("a pool that takes no more", lambda: vpsctl("pool list", HOST)[0]["state"] == "filling")
    assert troubles(host=HOST)[f"{HOST} lvm-metadata"] == "error"
    say(sh(f"! vpsctl volume create third --size 4MiB --node {HOST} 2>&1", HOST))
    manual("capacity.md#LVM with many volumes", HOST, DISK=small, NEW_DISK=large)
    wait("a pool that takes volumes", lambda: vpsctl("pool list", HOST)[0]["state"] == "ready")
    create("third")
    assert f"{HOST} lvm-metadata" not in troubles(host=HOST)
    volume = sh("lvs --noheadings -o lv_path --select thin_id=1999 drover", HOST)
    sh(f"lvchange -ay -K {volume}; head -c 1M /dev/urandom >noise; dd if=noise of={volume} bs=1M conv=fsync; cmp -n 1M noise {volume}", HOST)
    vpsctl("domain start web1", HOST)


def nothing_but_disks_is_left():
    before = Path("files-before").read_text()
    volumes = sh("vgs --noheadings -o lv_count drover", HOST)
    # The guest still boots, and does not notice its power button.
    sh("echo DROVER_SHUTDOWN_TIME=10s >> /etc/drover/agent.env", HOST)
    manual("quick-start.md#Remove", HOST)
    assert "forcing power-off" in sh("journalctl -u drover-guests", HOST)
    assert sh("set +e; pgrep drover; nft list tables; ls /sys/class/net | grep ^dv", HOST, check=False) == ""
    assert (after := sh(FILES, HOST)) == before, set(after.split()) ^ set(before.split())
    assert sh("vgs --noheadings -o lv_count drover", HOST) == volumes


if __name__ == "__main__":
    steps = [
        copy_files,
        on_host(setup_checks.before_setup),
        install,
        on_host(setup_checks.repeat_setup),
        a_vps_runs,
        on_host(manual_tasks.images),
        on_host(manual_tasks.rescue),
        on_host(manual_tasks.image_from_url),
        on_host(manual_tasks.networks),
        on_host(manual_tasks.delete_image),
        lvm_has_no_room_and_gets_more,
        nothing_but_disks_is_left,
    ]
    run_steps([HOST], steps)
