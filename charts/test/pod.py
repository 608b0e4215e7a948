"""Runs a pod of the rendered StatefulSet with runc: its command, user, capabilities, read-only root and volumes as
they stand there. This file does the kubelet's part, but for the seccomp profile and the resource limits."""

import json
import os
import re
import shutil
import subprocess
import uuid
from pathlib import Path

# The image, unpacked.
BUNDLE = Path(os.environ["DROVER_BUNDLE"])
STOP_SECONDS_MAX = 20


def address(number):
    return f"10.79.0.{number}"


def ip(lines, pid=None):
    enter = ["nsenter", "--net", f"--target={pid}"] if pid else []
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)


def make_network():
    """In the network namespace that `run` has made for the test."""
    ip(["link add pods address 02:00:00:00:00:fe type bridge", f"addr add {address(254)}/24 dev pods", "link set pods up"])


class Pod:
    def __init__(self, stateful_set, number, folder, secrets):
        """`secrets` has a folder for each Secret's name."""
        self.spec = stateful_set["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"]
        self.number, self.folder, self.id = number, folder, f"pod{uuid.uuid4().hex[:8]}"
        config = json.loads((BUNDLE / "config.json").read_text())
        config["root"] = {"path": str(BUNDLE / "rootfs"), "readonly": self.container["securityContext"]["readOnlyRootFilesystem"]}
        config["process"] = self.process_of(config["process"]["env"])
        config["mounts"] += [self.hosts(stateful_set), *(self.volume(mount, secrets) for mount in self.container["volumeMounts"])]
        self.network = self.connect()
        kinds = [{"type": kind} for kind in ("pid", "ipc", "uts", "mount")]
        config["linux"]["namespaces"] = [*kinds, {"type": "network", "path": f"/proc/{self.network.pid}/ns/net"}]
        (folder / "config.json").write_text(json.dumps(config))
        with open(folder / "log", "w") as log:
            self.process = subprocess.Popen(["runc", "run", "--bundle", folder, self.id], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def process_of(self, of_image):
        fields = {"metadata.labels['apps.kubernetes.io/pod-index']": str(self.number)}
        variables = {v["name"]: v.get("value") or fields[v["valueFrom"]["fieldRef"]["fieldPath"]] for v in self.container["env"]}
        pod, own = self.spec["securityContext"], self.container["securityContext"]
        assert own["capabilities"] == {"drop": ["ALL"]}
        return {
            "args": [re.sub(r"\$\((\w+)\)", lambda m: variables[m[1]], a) for a in self.container["command"] + self.container["args"]],
            "env": of_image + [f"{name}={value}" for name, value in variables.items()],
            "cwd": "/",
            "user": {"uid": pod["runAsUser"], "gid": pod["runAsGroup"], "additionalGids": [pod["fsGroup"]]},
            "capabilities": {},
            "noNewPrivileges": not own["allowPrivilegeEscalation"],
        }

    def hosts(self, stateful_set):
        """The names that the headless service gives the pods."""
        meta, spec = stateful_set["metadata"], stateful_set["spec"]
        first, file = spec["ordinals"]["start"], self.folder / "hosts"
        domain = f"{spec['serviceName']}.{meta['namespace']}.svc"
        file.write_text("".join(f"{address(n)} {meta['name']}-{n}.{domain}\n" for n in range(first, first + spec["replicas"])))
        file.chmod(0o644)
        return {"destination": "/etc/hosts", "source": str(file), "options": ["bind", "ro"]}

    def volume(self, mount, secrets):
        source = self.folder / mount["name"]
        source.mkdir(exist_ok=True)
        for volume in self.spec.get("volumes", []):
            if volume["name"] == mount["name"]:
                for file in secrets[volume["secret"]["secretName"]].iterdir():
                    os.chmod(shutil.copy(file, source), volume["secret"]["defaultMode"])
        for path in (source, *source.iterdir()):
            os.chown(path, -1, self.spec["securityContext"]["fsGroup"])
        source.chmod(0o2775)
        return {"destination": mount["mountPath"], "source": str(source), "options": ["bind", "ro" if mount.get("readOnly") else "rw"]}

    def connect(self):
        """Answers a process that holds the pod's network namespace."""
        holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        holder.stdout.readline()
        ip([f"link add {self.id} type veth peer eth0 address 02:00:00:00:00:0{self.number} netns {holder.pid}", f"link set {self.id} master pods up"])
        ip([f"addr add {address(self.number)}/24 dev eth0", "link set eth0 up", "link set lo up"], holder.pid)
        return holder

    def last_words(self):
        return (self.folder / "log").read_text()[-3000:]

    def stop(self):
        """Answers the container's exit code after SIGTERM, which runc passes on."""
        self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            subprocess.run(["runc", "kill", self.id, "KILL"], check=True)
        if self.network.poll() is None:
            ip([f"link del {self.id}"])
            self.network.communicate()
        return self.process.wait()
