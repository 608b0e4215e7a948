"""The parts that the failover hooks share: arguments, settings, HTTP, the time limit and error messages."""

import argparse
import http.client
import ipaddress
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import urlsplit

Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network

# The agent kills a hook after 300 s, and then has no reason to report.
MAX_SECONDS = 280
MAX_ANSWER_BYTES = 1 << 20
# The agent reports only the last 300 bytes.
MAX_MESSAGE_CHARACTERS = 240


class Failure(Exception):
    """An error whose message is meant for the operator."""


@dataclass(frozen=True)
class Provider:
    name: str
    # The names of its settings. The values of `secrets` never appear in a message.
    settings: tuple[str, ...]
    secrets: tuple[str, ...]
    poll_seconds: int


class Hook:
    """One call of a hook."""

    def __init__(self, provider: Provider, path: Path) -> None:
        self.path = path
        known = ("api_url", *provider.settings, *provider.secrets, "timeout_seconds", "poll_seconds")
        self.values = read_settings(path, known)
        self.secrets = [self.setting(name) for name in provider.secrets]
        self.timeout = self.seconds("timeout_seconds", 240)
        self.poll = self.seconds("poll_seconds", provider.poll_seconds)
        self.url = self.setting("api_url").rstrip("/")
        if not is_safe_url(self.url):
            raise Failure(f"{path}: api_url must be https://HOST[:PORT][/PATH]; http is accepted only for 127.0.0.1")
        self.waiting_for = "the API"

    def setting(self, name: str) -> str:
        if not self.values.get(name):
            raise Failure(f"{self.path}: {name} is missing")
        return self.values[name]

    def seconds(self, name: str, default: int) -> float:
        try:
            if 0 < (value := float(self.values.get(name, default))) <= MAX_SECONDS:
                return value
        except ValueError:
            pass
        raise Failure(f"{self.path}: {name} must be a number above 0 and at most {MAX_SECONDS}")

    def pause(self, waiting_for: str) -> None:
        self.waiting_for = waiting_for
        time.sleep(self.poll)

    def request(self, method: str, path: str, headers: dict[str, str], body: str = "") -> tuple[int, Any]:
        """Returns the status and the decoded JSON. Follows no redirect, which would pass on the credentials."""
        url = urlsplit(self.url)
        connect = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        connection = connect(url.netloc)
        try:
            connection.request(method, url.path + path, body.encode() or None, headers)
            response = connection.getresponse()
            content = response.read(MAX_ANSWER_BYTES)
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"no answer from {url.netloc}: {error}") from None
        finally:
            connection.close()
        try:
            return response.status, json.loads(content)
        except ValueError:
            if response.status == 200:
                raise Failure(f"the answer of {url.netloc} is not JSON: check api_url") from None
            return response.status, {}


def is_safe_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        private = url.scheme == "https" or (url.scheme == "http" and url.hostname == "127.0.0.1")
        return private and bool(url.hostname) and url.port != 0 and "@" not in url.netloc
    except ValueError:
        return False


def read_settings(path: Path, known: tuple[str, ...]) -> dict[str, str]:
    """Reads `name = value` lines. Errors quote nothing from the file, because any line may hold a secret."""
    try:
        status = path.stat()
        if status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise Failure(f"{path} must be accessible only to root: use chown root and chmod 600")
        lines = path.read_text(encoding="utf-8").splitlines()
    except OSError as error:
        raise Failure(f"{path}: {error.strerror}") from None
    except UnicodeError:
        raise Failure(f"{path} is not UTF-8 text") from None
    values = {}
    for number, line in enumerate(lines, start=1):
        name, equals, value = (part.strip() for part in line.partition("="))
        if not line.strip() or name.startswith("#"):
            continue
        if not equals or name not in known:
            raise Failure(f"{path}, line {number}: expected NAME = VALUE, with one of {', '.join(known)}")
        values[name] = value
    return values


def main(provider: Provider, move: Callable[[Hook, Subnet], None]) -> None:
    """Calls `move`. Exits with status 1 and one line on stderr if it fails or takes too long."""
    parser = argparse.ArgumentParser(description="Routes a failover subnet to this server.")
    parser.add_argument("subnet", type=ipaddress.ip_network, help="such as 203.0.113.8/29")
    default = Path(f"/etc/drover/{provider.name}.conf")
    parser.add_argument("--config", type=Path, default=default, help="the settings (default: %(default)s)")
    arguments = parser.parse_args()
    secrets: list[str] = []
    exiting = threading.Lock()

    def fail(message: str) -> NoReturn:
        for secret in sorted(secrets, key=len, reverse=True):
            message = message.replace(secret, "[secret]")
        line = " ".join(message.split())[:MAX_MESSAGE_CHARACTERS]
        with exiting:
            print(f"{provider.name}: {arguments.subnet}: {line}", file=sys.stderr, flush=True)
            os._exit(1)

    try:
        hook = Hook(provider, arguments.config)
        secrets = hook.secrets
        # Unlike a socket's timeout, a thread also ends a name lookup or an answer that trickles in.
        timer = threading.Timer(hook.timeout, lambda: fail(f"waited {hook.timeout:g} s for {hook.waiting_for}"))
        timer.daemon = True
        timer.start()
        move(hook, arguments.subnet)
        timer.cancel()
    except Failure as error:
        fail(str(error))
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        fail(f"unexpected answer from the API ({type(error).__name__}: {error})")
