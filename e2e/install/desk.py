"""The operator's own machine: a folder with the packages, `vpsctl` and the manual out of one of them, and SSH."""

import json
import os
import re
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HOSTS = {f"host{n}": f"10.77.0.10{n}" for n in (1, 2, 3)}
DISK = "/dev/vdc"
PATIENCE = 600
BEGAN = time.monotonic()


def say(text):
    print(f"{time.monotonic() - BEGAN:5.0f} s  {text}")


def sh(script, host=None, check=True, patience=PATIENCE):
    """Runs a script here or on a host, and answers its output. All that it says goes to the file `log`."""
    command = ["bash", "-euxo", "pipefail"]
    with open("log", "a") as log:
        done = subprocess.run(
            ["ssh", host, *command] if host else command,
            input=f"{{ {script}\n}} </dev/null",
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            timeout=patience,
        )
        log.write(done.stdout[-5000:])
    assert done.returncode == 0 or not check, Path("log").read_text()[-3000:]
    return done.stdout.strip()


def manual(section, host=None, **variables):
    """Runs the commands of a section of the manual, such as "hosts.md#Maintenance"."""
    page, heading = section.split("#")
    text = Path("usr/share/doc/vpsctl", page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    (commands,) = re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S)
    said = sh("".join(f"{name}={value}\n" for name, value in variables.items()) + commands, host)
    say(f"ran {section} {' '.join(variables.values())}")
    return said


def vpsctl(words, host=None, check=True):
    return json.loads(sh(f"vpsctl -o json {words}", host, check) or "null")


def troubles(words="", host=None):
    """What `vpsctl doctor` objects to: the verdicts by subject and check."""
    findings = vpsctl(f"doctor {words}", host, check=False)
    return {f"{it['subject'].removeprefix('nodes/')} {it['check']}": it["verdict"] for it in findings if it["verdict"] != "ok"}


def wait(what, look, patience=PATIENCE):
    deadline = time.monotonic() + patience
    while not (found := look()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(2)
    return found


def each(work, items):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(work, items))


def page(address, path="/", patience=30):
    """What a guest's website says of itself; None when it does not answer."""
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=patience) as answer:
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
    say(f"the hosts' journals are in {os.getcwd()}")


def begin(hosts):
    """Sets the desk up, and takes from the hosts what the lab gives them for other stories: programs and a pool."""
    take("first")
    here = os.getcwd()
    Path("hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in HOSTS.items()))
    Path("ssh_config").write_text(
        f"IdentityFile {here}/root/ssh_key\nUserKnownHostsFile {here}/root/known_hosts\nBatchMode yes\nConnectTimeout 20\n"
        "KexAlgorithms curve25519-sha256\nServerAliveInterval 15\nLogLevel ERROR\n"
    )
    sh("mount --bind hosts /etc/hosts; mount --bind ssh_config /etc/ssh/ssh_config; cp root/ssh_key.pub key.pub")
    sys.excepthook = lambda *failure: (sys.__excepthook__(*failure), keep_journals(hosts))
    fresh = "cp -r /opt/drover/boot /srv; umount /opt/drover; rm -r /usr/local/bin/drover-* /var/lib/drover"
    each(lambda host: sh(f"{fresh}; vgremove --yes drover; pvremove {DISK}", host), hosts)


def add_hosts():
    each(lambda host: manual("hosts.md#Adding a host", HOST=host, ADDRESS=HOSTS[host], DISK=DISK), HOSTS)
