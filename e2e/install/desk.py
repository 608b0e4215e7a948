"""The operator's own machine: a folder with the packages, `vpsctl` out of one of them, and SSH."""

import json
import os
import shlex
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from pages import blocks_of, record

T = TypeVar("T")
U = TypeVar("U")

HOSTS = {f"host{n}": f"10.77.0.10{n}" for n in (1, 2, 3)}
DISK = "/dev/vdc"
PATIENCE = 600
TIME_SCALE = float(os.environ["TIME_SCALE"])
END_OF_BLOCK = "--- end of block ---"
BEGAN = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:5.0f} s  {text}")


def sh(script: str, host: str | None = None, check: bool = True, patience: float = PATIENCE) -> str:
    """Runs a script here or on a host, and answers its output. All that it says goes to the file `log`."""
    command = ["bash", "-euxo", "pipefail"]
    with open("log", "a") as log:
        done = subprocess.run(
            ["ssh", host, *command] if host else command,
            input=f"{{ {script}\n}} </dev/null",
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            timeout=patience * TIME_SCALE,
        )
        log.write(done.stdout[-5000:])
    assert done.returncode == 0 or not check, Path("log").read_text()[-3000:]
    return done.stdout.strip()


def succeeds(script: str, host: str | None = None) -> bool:
    return sh(f"{script} >&2 && echo yes", host, check=False) == "yes"


def manual(section: str, host: str | None = None, blocks: list[int] | None = None, status: int = 0, **variables: str) -> str:
    """Runs the command blocks of a section such as "hosts.md#Maintenance" in one shell. Records and returns their output.

    `blocks` selects blocks by number, from 1. `status` is the expected exit status of the last one."""
    found = [block for block in blocks_of(section.split("#")[0]) if block.section == section]
    assert found, f"{section} has no commands"
    chosen = [found[number - 1] for number in blocks] if blocks else found
    script = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
    script += "".join(f"{block.commands}echo {END_OF_BLOCK}\n" for block in chosen)
    # tee puts the output into the log as it appears, so that a timeout does not lose it.
    result = sh(f"set +e; echo output:; bash -euo pipefail -c {shlex.quote(script)} 2>&1 | tee >(cat >&2); echo status=$?", host)
    output, _, actual = result.removeprefix("output:\n").rpartition("status=")
    outputs = output.split(f"{END_OF_BLOCK}\n")
    assert int(actual) == status and len(outputs) >= len(chosen), f"{section}: exit status {actual}\n{output[-3000:]}"
    for block, text in zip(chosen, outputs):
        record(block, text)
    say(f"ran {section} {blocks or ''} {host or variables.get('HOST', '')}")
    return "".join(outputs).strip()


def vpsctl(words: str, host: str | None = None, check: bool = True) -> Any:
    return json.loads(sh(f"vpsctl -o json {words}", host, check) or "null")


def create_small_guest(name: str, host: str, address: str, client: str | None = None) -> None:
    vpsctl(
        f"domain create {name} --node {host} --memory 128MiB --disk size=16MiB --net address={address} --kernel /srv/boot/vmlinuz "
        f"--initramfs /srv/boot/initramfs.img --command-line 'console=ttyS0 quiet drover.ip={address}/24 drover.fill_mib=8'",
        client,
    )


def troubles(words: str = "", host: str | None = None) -> dict[str, str]:
    """What `vpsctl doctor` objects to: the verdicts by subject and check."""
    findings = vpsctl(f"doctor {words}", host, check=False)
    findings = [it for it in findings if it["check"] != "cpu-vulnerabilities"]  # Lab hosts boot with mitigations=off.
    return {f"{it['subject'].removeprefix('nodes/')} {it['check']}": it["verdict"] for it in findings if it["verdict"] != "ok"}


def check_doctor() -> None:
    """Asserts that the three hosts are healthy, except for clocks (no NTP) and CPU vulnerabilities (mitigations=off)."""
    each(lambda host: sh(f"ssh {host} date -s @$(($(date +%s) + 1))"), HOSTS)
    # The emulated hosts share two cores. Checked all at once, they can miss the network probe's fixed deadline.
    found = [it for it in vpsctl("doctor", check=False) if it["check"] != "network"]
    found += [it for host in HOSTS for it in vpsctl(f"doctor --node {host}", check=False)]
    problems = [it for it in found if it["verdict"] != "ok" and it["check"] not in ("clock", "cpu-vulnerabilities")]
    assert not problems, problems
    assert sum(it["check"] == "network" for it in found) == len(HOSTS) * (len(HOSTS) - 1), found


def wait(what: str, look: Callable[[], T | None], patience: float = PATIENCE) -> T:
    deadline = time.monotonic() + patience * TIME_SCALE
    while not (found := look()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(1)
    return found


def each(work: Callable[[T], U], items: Iterable[T]) -> list[U]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(work, items))


def page(address: str, path: str = "/", patience: float = 30) -> dict[str, str] | None:
    """What a guest's website says of itself; None when it does not answer."""
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=patience * TIME_SCALE) as answer:
            return dict(line.split(" ", 1) for line in answer.read().decode().splitlines())
    except OSError:
        return None


def take(build):
    """Puts the packages of the folder `first` or `next` on the desk, and answers their version."""
    return sh(f"rm -f *.deb *.tar *.tgz; cp {build}/* .; dpkg -x vpsctl_*.deb .; dpkg -f vpsctl_*.deb Version")


def keep_journals(hosts):
    """The hosts' disks go with the lab, and with them the reason of a failure."""
    journal = "journalctl --merge --unit 'drover-*'"
    each(lambda host: sh(f'timeout 100 ssh {host} "{journal}" > {host}.journal', check=False), hosts)


def use_lab_hosts():
    """Makes SSH find the lab's hosts by name, within the scenario's mount namespace."""
    here = os.getcwd()
    Path("hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in HOSTS.items()))
    Path("ssh_config").write_text(
        f"IdentityFile {here}/root/ssh_key\nUserKnownHostsFile {here}/root/known_hosts\nBatchMode yes\nConnectTimeout 20\n"
        "KexAlgorithms curve25519-sha256\nServerAliveInterval 15\nLogLevel ERROR\n"
    )
    sh("mount --bind hosts /etc/hosts; mount --bind ssh_config /etc/ssh/ssh_config; cp root/ssh_key.pub key.pub")


def run_steps(hosts: Iterable[str], steps: Iterable[Callable[[], object]]) -> None:
    """Runs a scenario. The file `step` names the current step, at which `run --resume` continues."""

    def prepare_hosts():
        """Removes the programs and the pool that the lab provides for other tests."""
        take("first")
        assert Path("usr/share/doc/vpsctl/quick-start.md").exists()
        fresh = "cp -r /opt/drover/boot /srv; umount /opt/drover; rm -r /usr/local/bin/drover-* /var/lib/drover"
        named = "echo {0} > /etc/hostname; hostname {0}"
        each(lambda host: sh(f"{fresh}; {named.format(host)}; vgremove --yes drover; pvremove {DISK}; blkdiscard -f {DISK}", host), hosts)

    use_lab_hosts()
    steps = [prepare_hosts, *steps]
    names, current = [step.__name__ for step in steps], Path("step")
    first = current.read_text().strip() if current.exists() else names[0]
    assert first in names, f"unknown step {first}; the steps are: {', '.join(names)}"
    try:
        for step in steps[names.index(first) :]:
            current.write_text(step.__name__)
            say(f"step {step.__name__}")
            step()
    except Exception:
        keep_journals(hosts)
        raise
    say("passed")
