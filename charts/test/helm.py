"""Runs the Helm program, and simulates the part of Kubernetes that a chart's `lookup` reads."""

import json
import os
import subprocess
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

Object = dict[str, Any]

# The kinds that the simulated API server knows, by API version.
KINDS = {
    "v1": ["Secret", "Service"],
    "apps/v1": ["StatefulSet"],
    "policy/v1": ["PodDisruptionBudget"],
    "cert-manager.io/v1": ["Certificate", "Issuer"],
}


class HelmError(Exception):
    """Helm has failed; the message is its output."""


def run(*arguments: str | Path, values: Object | None = None, kubeconfig: str = os.devnull) -> str:
    """Returns Helm's output. The user's own Kubernetes cluster is never contacted."""
    environment = {"PATH": os.environ["PATH"], "KUBECONFIG": kubeconfig, "KUBECACHEDIR": os.devnull}
    done = subprocess.run(
        ["helm", *arguments, "--values=-"],
        input=json.dumps(values or {}),
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
    )
    if done.returncode != 0:
        raise HelmError(done.stdout + done.stderr)
    return done.stdout


def api_path(version: str) -> str:
    return "/api/v1" if version == "v1" else f"/apis/{version}"


def api_responses(objects: list[Object], namespace: str) -> dict[str, Object]:
    """The discovery documents, lists and objects of an API server, by path."""
    groups = [
        {"name": version.split("/")[0], "versions": [{"groupVersion": version, "version": "v1"}]}
        for version in KINDS
        if version != "v1"
    ]
    responses: dict[str, Object] = {
        "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
        "/api": {"kind": "APIVersions", "versions": ["v1"]},
        "/apis": {"kind": "APIGroupList", "groups": groups},
    }
    for version, kinds in KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        responses[api_path(version)] = {"kind": "APIResourceList", "groupVersion": version, "resources": resources}
        for kind in kinds:
            path = f"{api_path(version)}/namespaces/{namespace}/{kind.lower()}s"
            items = [item for item in objects if item["kind"] == kind]
            responses[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
            responses |= {f"{path}/{item['metadata']['name']}": item for item in items}
    return responses


@contextmanager
def kubernetes(objects: Iterable[Object], namespace: str) -> Iterator[str]:
    """Serves the objects, read-only, on the loopback interface. Yields the path of a kubeconfig file."""
    responses = api_responses(list(objects), namespace)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            found = responses.get(self.path.partition("?")[0])
            missing = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}
            self.send_response(HTTPStatus.OK if found else HTTPStatus.NOT_FOUND)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(found or missing).encode())

        def log_message(self, format: str, *arguments: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as folder:
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
        }
        path = Path(folder, "config")
        path.write_text(json.dumps(config))
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        try:
            yield str(path)
        finally:
            server.shutdown()
