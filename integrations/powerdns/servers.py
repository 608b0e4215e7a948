"""Runs Debian's PowerDNS and the receiver on loopback, for the tests. `setup` provides PowerDNS."""

import http.client
import json
import os
import re
import socket
import sqlite3
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

TOOLS = Path(os.environ.get("DROVER_CACHE") or Path.home() / ".cache/drover") / "tools"
RECEIVER = Path(__file__).resolve().with_name("drover-powerdns")
API_KEY = "s3cret%key"


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 40
    while time.monotonic() < deadline:
        with suppress(ConnectionError):
            if holds():
                return
        time.sleep(0.05)
    raise TimeoutError(what)


def request(host: str, call: str, body: bytes, headers: dict[str, str]) -> tuple[int, Any]:
    """`call` is a method and a path. Returns the status and the JSON body, if there is one."""
    method, path = call.split()
    with closing(http.client.HTTPConnection(host, timeout=40)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "null")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


def start(stack: ExitStack, command: list[str], log: Path) -> None:
    """Runs a program until the stack is closed."""
    with log.open("w") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    stack.enter_context(process)
    stack.callback(process.kill)


class DnsServer:
    """PowerDNS with an empty SQLite database."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        backend = TOOLS / "pdns-backend-sqlite3/usr"
        with closing(sqlite3.connect(directory / "pdns.sqlite")) as database:
            database.execute("PRAGMA synchronous = OFF")
            database.executescript((backend / "share/pdns-backend-sqlite3/schema/schema.sqlite3.sql").read_text())
        self.port, web_port = free_port(), free_port()
        self.api = f"127.0.0.1:{web_port}"
        settings = {
            "module-dir": next(backend.glob("lib/*/pdns")),
            "launch": "gsqlite3",
            "gsqlite3-database": directory / "pdns.sqlite",
            "socket-dir": directory,
            "local-address": "127.0.0.1",
            "local-port": self.port,
            "webserver-address": "127.0.0.1",
            "webserver-port": web_port,
            "api": "yes",
            "api-key": API_KEY,
            "disable-syslog": "yes",
            "secondary": "yes",
            # By default it queries powerdns.com for security advisories.
            "security-poll-suffix": "",
        }
        (directory / "pdns.conf").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        program = TOOLS / "pdns-server/usr/sbin/pdns_server"
        start(stack, [str(program), f"--config-dir={directory}"], directory / "pdns.log")
        until("PowerDNS starts", lambda: self.call("GET zones", None) == [])

    def call(self, call: str, body: object) -> Any:
        call = call.replace(" ", " /api/v1/servers/localhost/")
        status, response = request(self.api, call, json.dumps(body).encode(), {"X-API-Key": API_KEY})
        assert status < 300, response
        return response

    def add_zone(self, name: str, **more: object) -> None:
        self.call("POST zones", {"name": name, "kind": "Native", **more})

    def ptr(self, *question: str) -> list[str]:
        """The answer to a DNS query. The question is `-x ADDRESS`, or a name."""
        command = ["dig", "-r", "+short", "@127.0.0.1", "-p", str(self.port), *question]
        command += [] if question[0] == "-x" else ["PTR"]
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=40).stdout.split()


class Receiver:
    """The receiver. Its state and log are in the directory."""

    def __init__(self, stack: ExitStack, directory: Path, settings: dict[str, str]) -> None:
        config, self.log = directory / "receiver.conf", directory / "receiver.log"
        lines = [f"{name} = {value}" for name, value in ({"listen": "127.0.0.1:0"} | settings).items()]
        # As Windows saves it.
        config.write_text("\r\n".join(["# A comment", *lines]), "utf-8-sig")
        start(stack, [str(RECEIVER), "--config", str(config), "--state", str(directory / "state.sqlite")], self.log)
        until("the receiver starts", lambda: "\n" in self.log.read_text())
        listening = re.match(r"listening on (\S+) port (\d+)", self.log.read_text())
        assert listening, self.log.read_text()
        self.address = (listening[1], int(listening[2]))
