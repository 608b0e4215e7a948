"""Stand-ins for the providers' APIs on loopback, written from the sources that the hooks cite."""

import base64
import hashlib
import ipaddress
import json
import threading
import time
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

Answer = tuple[int, Any]


@dataclass
class Request:
    method: str
    path: str
    headers: Message
    body: str


class StandIn:
    """An HTTP server on a free port."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        # Replaces the answers to one method. Bytes are sent as they are.
        self.forced: dict[str, Answer] = {}
        self.delay = 0.0
        self.closed = threading.Event()
        stand_in = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
                request = Request(self.command, self.path, self.headers, body)
                stand_in.requests.append(request)
                if stand_in.closed.wait(stand_in.delay):
                    return
                status, answer = stand_in.forced.get(self.command) or stand_in.answer(request)
                self.send_response(status)
                self.send_header("Location", stand_in.origin + "/elsewhere")
                self.end_headers()
                self.wfile.write(answer if isinstance(answer, bytes) else json.dumps(answer).encode())

            do_POST = do_GET

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.origin = f"http://127.0.0.1:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, args=(0.01,), daemon=True).start()

    def answer(self, request: Request) -> Answer:
        raise NotImplementedError

    def close(self) -> None:
        self.closed.set()
        self.server.shutdown()
        self.server.server_close()


def robot_error(status: int, code: str, **more: object) -> Answer:
    return status, {"error": {"status": status, "code": code, "message": "refused", **more}}


class Hetzner(StandIn):
    def __init__(self) -> None:
        super().__init__()
        self.routes = {"203.0.113.8/29": "192.0.2.1", "2001:db8:fff1::/64": "2001:db8:0:1::"}
        self.moves = 0
        # The number of switch requests that still find another one running.
        self.locked = 0

    def answer(self, request: Request) -> Answer:
        if request.headers["Authorization"] != "Basic " + base64.b64encode(b"#ws+user:s3cret=#pw").decode():
            return robot_error(401, "UNAUTHORIZED")
        name = next((name for name in self.routes if request.path == "/failover/" + name.split("/")[0]), None)
        if name is None:
            return robot_error(404, "NOT_FOUND")
        subnet = ipaddress.ip_network(name)
        if request.method == "POST":
            if request.headers["Content-Type"] != "application/x-www-form-urlencoded":
                return robot_error(400, "INVALID_INPUT")
            (server,) = parse_qs(request.body)["active_server_ip"]
            if server != ("192.0.2.2" if subnet.version == 4 else "2001:db8:0:2::"):
                return robot_error(404, "FAILOVER_NEW_SERVER_NOT_FOUND")
            if self.locked:
                self.locked -= 1
                return robot_error(409, "FAILOVER_LOCKED")
            if self.routes[name] == server:
                return robot_error(409, "FAILOVER_ALREADY_ROUTED")
            self.routes[name] = server
            self.moves += 1
        address = {"ip": str(subnet.network_address), "netmask": str(subnet.netmask)}
        return 200, {"failover": {**address, "active_server_ip": self.routes[name]}}


class Ovh(StandIn):
    # Its clock differs from the hook's.
    CLOCK_OFFSET = 7200

    def __init__(self) -> None:
        super().__init__()
        self.routes: dict[str, str | None] = {"203.0.113.8/29": "ns1.example"}
        self.moves = 0
        # The statuses of a new task. It advances with each request.
        self.course = ["init", "todo", "doing", "done"]
        self.task: list[str] = []
        self.destination = ""

    def refusal(self, request: Request) -> Answer | None:
        headers = request.headers
        if headers["X-Ovh-Application"] != "s3cret-application":
            return 403, {"errorCode": "INVALID_KEY", "message": "This application key is invalid"}
        if headers["X-Ovh-Consumer"] != "s3cret-consumer":
            return 403, {"errorCode": "INVALID_CREDENTIAL", "message": "This credential is not valid"}
        if abs(int(stamp := headers["X-Ovh-Timestamp"]) - time.time() - self.CLOCK_OFFSET) > 30:
            return 400, {"errorCode": "QUERY_TIME_OUT", "message": "Query out of time"}
        signed = f"s3cret+s3cret-consumer+{request.method}+{self.origin}{request.path}+{request.body}+{stamp}"
        if headers["X-Ovh-Signature"] != "$1$" + hashlib.sha1(signed.encode()).hexdigest():
            return 400, {"errorCode": "INVALID_SIGNATURE", "message": "Invalid signature"}
        return None

    def answer(self, request: Request) -> Answer:
        if request.path == "/1.0/auth/time":
            return 200, int(time.time()) + self.CLOCK_OFFSET
        if refusal := self.refusal(request):
            return refusal
        url = urlsplit(request.path)
        block, *call = (unquote(part) for part in url.path.removeprefix("/1.0/ip/").split("/"))
        if block not in self.routes:
            return 404, {"message": f"The requested object (ip = {block}) does not exist"}
        if len(self.task) > 1:
            del self.task[0]
            if self.task == ["done"]:
                self.routes[block] = self.destination
        match request.method, call:
            case "GET", []:
                return 200, {"ip": block, "routedTo": self.routes[block] and {"serviceName": self.routes[block]}}
            case "GET", ["task"]:
                return 200, [7] if self.task[:1] == parse_qs(url.query)["status"] else []
            case "POST", ["move"] if len(self.task) <= 1:
                self.task, self.destination = list(self.course), json.loads(request.body)["to"]
                self.moves += 1
            case "GET", ["task", "7"]:
                pass
            case _:
                return 409, {"message": "This call is not possible now"}
        return 200, {"taskId": 7, "function": "genericMoveFloatingIp", "status": self.task[0], "comment": "a comment"}
