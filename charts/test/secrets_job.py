"""Runs the chart's job for the Secrets against a simulated API server, which enforces the job's Role."""

import json
import os
import ssl
import subprocess
import tempfile
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from helm import Object

PROGRAMS = Path(os.environ["CARGO_TARGET_DIR"]) / "debug"
TOKEN = "service-account"
CERTIFICATE = (
    "openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout tls.key -out ca.crt "
    "-config /dev/null -subj /CN=kubernetes -addext subjectAltName=IP:127.0.0.1"
)


def run(job: Object, role: Object, secrets: dict[str, Object]) -> subprocess.CompletedProcess[str]:
    """`secrets` holds the namespace's Secrets by name, and receives the changes."""
    collection = f"/api/v1/namespaces/{job['metadata']['namespace']}/secrets"

    class Handler(BaseHTTPRequestHandler):
        def change(self, verb: str, body: Object) -> HTTPStatus:
            name = body["metadata"]["name"]
            rules = [rule for rule in role["rules"] if name in rule.get("resourceNames", [name])]
            if self.headers["Authorization"] != f"Bearer {TOKEN}" or not any(verb in rule["verbs"] for rule in rules):
                return HTTPStatus.FORBIDDEN
            if (verb, self.path) == ("create", collection):
                return HTTPStatus.CREATED if secrets.setdefault(name, body) is body else HTTPStatus.CONFLICT
            if (self.path, self.headers["Content-Type"]) != (f"{collection}/{name}", "application/merge-patch+json"):
                return HTTPStatus.NOT_FOUND
            secrets[name] |= body
            return HTTPStatus.OK

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            status = self.change("create" if self.command == "POST" else "patch", body)
            content = json.dumps({"message": status.phrase}).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_PATCH = do_POST

        def log_message(self, format: str, *arguments: Any) -> None:
            pass

    (container,) = job["spec"]["template"]["spec"]["containers"]
    with tempfile.TemporaryDirectory() as folder, HTTPServer(("127.0.0.1", 0), Handler) as server:
        subprocess.run(CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
        Path(folder, "token").write_text(TOKEN)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(Path(folder, "ca.crt"), Path(folder, "tls.key"))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        arguments = [it.replace(container["volumeMounts"][0]["mountPath"], folder) for it in container["args"]]
        environment = {
            "PATH": str(PROGRAMS),
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(server.server_port),
        }
        try:
            command = container["command"] + arguments
            return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
        finally:
            server.shutdown()
