"""Checks of `vpsctl setup` and `vpsctl join` that need real hosts: disks, terminals, systemd and agents."""

import os
import select
import subprocess

from desk import DISK, HOSTS, PATIENCE, say, sh, vpsctl, wait

INSTALL = "apt-get install -y ./drover-agent_*.deb ./drover-controller_*.deb ./vpsctl_*.deb"
PURGE = "vpsctl logout; dpkg --purge drover-agent drover-controller"
SERVICES = "drover-controller drover-agent"
CONFIGURATION = "find /etc/drover -type f -exec sha256sum {} + | sort"


def rejected(host: str, command: str, status: int, message: str) -> None:
    """Checks that a command fails and leaves the configuration unchanged."""
    before = sh(CONFIGURATION, host)
    output = sh(f"{command} 2>&1 || echo status $?", host)
    assert message in output and output.endswith(f"status {status}"), output
    assert sh(CONFIGURATION, host) == before


def on_terminal(host: str, command: str, dialogue: list[tuple[str, str]]) -> int:
    """Runs a command on a pty, types each answer after its prompt, and returns the exit status."""
    ssh = ["ssh", "-tt", host, f"stty cols 120 rows 40; TERM=xterm {command}"]
    with subprocess.Popen(ssh, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin and process.stdout
        try:
            for prompt, answer in dialogue:
                output = b""
                while prompt.encode() not in output:
                    assert select.select([process.stdout], [], [], PATIENCE)[0], (prompt, output)
                    chunk = os.read(process.stdout.fileno(), 4096)
                    assert chunk, (prompt, output)
                    output += chunk
                process.stdin.write(answer.encode())
            return process.wait(PATIENCE)
        finally:
            process.kill()


def disks_with_data_are_protected(host: str, disk: str) -> None:
    setup = f"vpsctl setup --yes --disk {disk}"
    sh(f"echo data > {disk}", host)
    rejected(host, setup, 4, "unrecognized data")
    sh(f"mkswap {disk}; swapon {disk}", host)
    rejected(host, f"{setup} --wipe-disk {disk}", 4, "is in use")
    sh(f"swapoff {disk}", host)
    rejected(host, f"{setup} --wipe-disk {disk} 3<{disk}", 4, "has it open")
    rejected(host, f"{setup} --wipe-disk {DISK}", 4, "swap signature")
    # An MBR with one partition of 32 MiB, written directly because the hosts have no fdisk.
    table = bytes.fromhex("00000000 83000000 00080000 00000100") + bytes(48) + b"\x55\xaa"
    escaped = "".join(f"\\x{byte:02x}" for byte in table)
    sh(f"wipefs -a {disk}; printf '{escaped}' | dd of={disk} bs=1 seek=446 conv=fsync; udevadm settle", host)
    sh(f"partx --update {disk}; udevadm settle; mkswap {disk}p1", host)
    dialogue = [("IP address", "\n"), ("Node name", "\n"), ("Bridge", "\n"), ("Disk or directory", f"{disk}\n")]
    assert on_terminal(host, "vpsctl setup", [*dialogue, ("to destroy", "yes\n"), ("nothing was changed", "")]) == 4
    assert "swap" in sh(f"wipefs {disk}p1", host) and not sh(CONFIGURATION, host)


def killed_setup_resumes(host: str, disk: str) -> None:
    """Kills setup after each LVM command and after the controller's start."""
    for tool in ("vgcreate", "lvcreate", "systemctl"):
        wrapper = f"printf '#!/bin/sh\\n%s \"$@\" && kill -KILL $PPID\\n' $(command -v {tool})"
        sh(f"mkdir killer; {wrapper} > killer/{tool}; chmod +x killer/{tool}", host)
        flags = f"--disk {disk} --wipe-disk {disk}" if tool == "vgcreate" else ""
        output = sh(f"PATH=$PWD/killer:$PATH vpsctl setup {flags} 2>&1 || echo status $?; rm -r killer", host)
        assert output.endswith("status 137"), output
    sh("vpsctl setup", host)
    assert [(pool["kind"], pool["state"]) for pool in vpsctl("pool list", host)] == [("lvm", "ready")]


def prompts_create_a_directory_pool(host: str) -> None:
    dialogue = [
        (f"[{HOSTS[host]}]", "\n"),
        ("Node name", "Not valid\n"),
        ("accepted", "first\n"),
        ("Bridge", "br9\n"),
        ("Disk or directory", "\n"),
        ("vpsctl join --role node", ""),
    ]
    assert on_terminal(host, "vpsctl setup", dialogue) == 0
    assert [(pool["name"], pool["kind"]) for pool in vpsctl("pool list", host)] == [("nodes/first/pools/local", "dir")]
    boot = "--kernel /srv/boot/vmlinuz --initramfs /srv/boot/initramfs.img"
    vpsctl(f"domain create small --memory 128MiB --disk size=16MiB {boot}", host)
    sh("vpsctl domain stop small --force; vpsctl domain delete small --yes", host)
    wait("the volume's removal", lambda: not sh("ls /var/lib/drover/pool/volumes", host))


def before_setup(host: str) -> None:
    """Sets the host up twice, and leaves it without Drover."""
    sh(INSTALL, host)
    rejected(host, "setpriv --reuid 65534 vpsctl setup", 1, "run it as root")
    disk = sh("truncate -s 2G scratch; modprobe loop; losetup --find --show --partscan scratch", host)
    disks_with_data_are_protected(host, disk)
    killed_setup_resumes(host, disk)
    sh(f"{PURGE}; {INSTALL}", host)
    rejected(host, f"vpsctl setup --disk {disk} --wipe-disk {disk}", 4, "volume group drover")
    sh(f"vgremove --yes drover; pvremove {disk}; losetup --detach {disk}; rm scratch", host)
    prompts_create_a_directory_pool(host)
    sh(f"{PURGE} vpsctl; ip link delete br9; test ! -e /etc/drover; test ! -e /var/lib/drover", host)
    say("setup protects disks, resumes, prompts, and creates a directory pool")


def repeat_setup(host: str) -> None:
    state = f"{CONFIGURATION}; systemctl show -p MainPID {SERVICES}; lvs -o lv_uuid drover/thin"
    before = sh(state, host)
    sh(f"vpsctl setup; vpsctl setup --disk {DISK} --wipe-disk {DISK}", host)
    rejected(host, "vpsctl setup --name other", 4, "was set up with the name")
    assert sh(state, host) == before
    assert sh("lvs --noheadings -o chunk_size drover/thin", host) == "64.00k"
    assert not sh("find /etc/drover -mindepth 1 -perm /077 ! -name '*.crt'", host)
    say("repeating setup changes nothing")


def bad_tokens(first: str, host: str) -> None:
    expired = vpsctl("join-command --expires 1s", first)["token"]
    token = vpsctl("join-command", first)["token"]
    sh(INSTALL, host)
    join = f"vpsctl join --disk {DISK}"
    rejected(host, f"{join} {token[:-20]}", 2, "truncated")
    rejected(host, f"{join} {token} --role both", 4, "can add only nodes")
    rejected(host, f"{join} {token} --name {first}", 4, "already exists")
    rejected(host, f"{join} {expired}", 4, "has expired")
    assert not sh(f"wipefs {DISK}", host)
    say("bad join tokens change nothing")


def first_machine_is_lost(guest: str) -> None:
    """Migrates a running guest across all hosts, once while the first machine's services are down."""
    first, second, third = HOSTS

    def location() -> str:
        return str(vpsctl(f"domain show {guest}", second)["node"]).removeprefix("nodes/")

    def migrate(target: str) -> None:
        if location() != target:
            vpsctl(f"domain migrate {guest} --to {target}", target)
        assert location() == target

    def wait_for_agents(hosts: set[str]) -> None:
        # A new leader knows only the pools of agents that have reported to it.
        def reported() -> set[str]:
            return {pool["name"].split("/")[1] for pool in vpsctl("pool list", third, check=False) or []}

        wait(f"the agents of {sorted(hosts)}", lambda: reported() == hosts)

    home = location()
    migrate(first)
    migrate(second)
    for host in HOSTS:
        sh(f"systemctl stop {SERVICES}", host)
    for host in (second, third):
        sh(f"systemctl start {SERVICES}", host)
    wait_for_agents({second, third})
    migrate(third)
    sh(f"systemctl start {SERVICES}", first)
    wait_for_agents(set(HOSTS))
    migrate(home)
    say("the cluster works without its first machine")
