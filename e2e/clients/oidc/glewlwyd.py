#!/usr/bin/env python3
"""Runs Debian's Glewlwyd, an OpenID Connect provider, on loopback until the standard input ends.

    glewlwyd.py REDIRECT_URL CLIENT_SECRET

It prints "ready ISSUER". For each input line "USER AUTHORIZATION_URL", it signs that user in as a browser would, and
prints the URL to which the provider redirects. The user ada is in the group admins, and eve in none.
"""

import contextlib
import http.client
import json
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[3]
START_TIMEOUT_S = 30
# Also that of a new installation's administrator.
PASSWORD = "password"


class Session:
    def __init__(self, port: int, user: str) -> None:
        self.port, self.cookie = port, ""
        response = self.call("POST", "/api/auth/", {"username": user, "password": PASSWORD})
        self.cookie = response.headers["set-cookie"].split(";")[0]

    def call(self, method: str, path: str, body: object = None) -> http.client.HTTPResponse:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            headers = {"cookie": self.cookie, "content-type": "application/json"}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise RuntimeError(f"{method} {path}: {response.status} {text!r}")
        return response


def write_settings(package: Path, folder: Path, port: int) -> Path:
    with contextlib.closing(sqlite3.connect(folder / "db")) as database:
        database.executescript((package / "usr/share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text())
        groups = ['$."data-format".groups', json.dumps({"multiple": True, "read": True, "write": True})]
        update = "UPDATE g_user_module_instance SET gumi_parameters = json_set(gumi_parameters, ?, json(?))"
        database.execute(update, groups)
        database.commit()
    modules = package / "usr/lib/glewlwyd"
    (folder / "conf").write_text(f"""
        port={port}
        bind_address="127.0.0.1"
        external_url="http://127.0.0.1:{port}"
        login_url="login.html"
        api_prefix="api"
        log_mode="file"
        log_file="/dev/stderr"
        log_level="ERROR"
        cookie_secure=0
        hash_algorithm="SHA512"
        user_module_path="{modules}/user"
        user_middleware_module_path="{folder}/none"
        client_module_path="{modules}/client"
        user_auth_scheme_module_path="{folder}/none"
        plugin_module_path="{modules}/plugin"
        database={{ type="sqlite3" path="{folder}/db" }};
    """)
    (folder / "none").mkdir()
    return folder / "conf"


def configure(admin: Session, issuer: str, redirect_url: str, secret: str) -> None:
    key = subprocess.check_output(["openssl", "genpkey", "-quiet", "-algorithm", "RSA"], text=True)
    public = subprocess.check_output(["openssl", "pkey", "-pubout"], input=key, text=True)
    groups = {"name": "groups", "user-property": "groups", "type": "string", "mandatory": True, "on-demand": False}
    parameters = {
        "iss": issuer,
        "jwt-type": "rsa",
        "jwt-key-size": "256",
        "key": key,
        "cert": public,
        "jwks-show": True,
        "access-token-duration": 3600,
        "auth-type-code-enabled": True,
        "auth-type-id-token-enabled": True,
        "pkce-allowed": True,
        "subject-type": "public",
        "email-claim": "mandatory",
        "claims": [groups],
    }
    admin.call("POST", "/api/mod/plugin/", {"module": "oidc", "name": "oidc", "parameters": parameters})
    client = {
        "client_id": "drover",
        "confidential": True,
        "password": secret,
        "redirect_uri": [redirect_url],
        "authorization_type": ["code"],
        "token_endpoint_auth_method": ["client_secret_basic"],
    }
    admin.call("POST", "/api/client/", client)
    admin.call("PUT", "/api/scope/openid", {"password_required": True})
    for user, member_of in (("ada", ["staff", "admins"]), ("eve", [])):
        account = {"username": user, "password": PASSWORD, "email": f"{user}@example.com", "groups": member_of}
        admin.call("POST", "/api/user/", {**account, "scope": ["openid", "g_profile"]})


def wait_for_admin(port: int) -> Session:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(ConnectionRefusedError):
            return Session(port, "admin")
        time.sleep(0.1)
    sys.exit("Glewlwyd has not started")


def main(redirect_url: str, secret: str) -> None:
    tool = [f"{ROOT}/scripts/tool", "glewlwyd", "usr/bin/glewlwyd"]
    package = Path(subprocess.check_output(tool, text=True).strip())
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    issuer = f"http://127.0.0.1:{port}/api/oidc"
    with tempfile.TemporaryDirectory() as folder:
        command = [f"{package}/usr/bin/glewlwyd", f"--config-file={write_settings(package, Path(folder), port)}"]
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        try:
            configure(wait_for_admin(port), issuer, redirect_url, secret)
            print("ready", issuer, flush=True)
            for user, address in map(str.split, sys.stdin):
                session, url = Session(port, user), urlsplit(address)
                session.call("PUT", "/api/auth/grant/drover", {"scope": "openid"})
                print(session.call("GET", f"{url.path}?{url.query}&g_continue").headers["location"], flush=True)
        finally:
            server.kill()
            server.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
