"""The router of a company that rents out servers, with a stand-in for the failover calls of Hetzner's API.

landlord.py INTERFACE SOURCE_V4 SOURCE_V6 API_ADDRESS CERTIFICATE KEY

It changes the routes and nftables rules of its network namespace. The lab controls it by HTTP on 127.0.0.1.
"""

import ipaddress
import json
import ssl
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

INTERFACE, SOURCE_V4, SOURCE_V6, API_ADDRESS, CERTIFICATE, KEY = sys.argv[1:]
ON_LINK = "on-link"
HANG_SECONDS_MAX = 600

Answer = tuple[int, Any]


@dataclass
class Server:
    mac: str
    ipv4: str
    ipv6: str
    # The name by which the API knows it for IPv6 subnets.
    ipv6_net: str


class Landlord:
    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.servers: dict[str, Server] = {}
        # For each subnet, the name of a server or ON_LINK.
        self.routes: dict[str, str] = {}
        self.switching: set[str] = set()
        self.mode = "work"
        self.delay = 0.0

    def filter(self, routes: list[tuple[str, str]]) -> None:
        """Lets each server send only from its own addresses and from the subnets that are routed to it."""
        lines = [
            "add table inet landlord",
            "add counter inet landlord foreign_sources",
            "add chain inet landlord sources { type filter hook prerouting priority -300; }",
            "flush chain inet landlord sources",
        ]
        for name, server in self.servers.items():
            sources = [server.ipv4, server.ipv6, "fe80::/10", "::"]
            sources += {subnet for subnet, holder in routes if holder in (name, ON_LINK)}
            for family, is_ipv6 in (("ip", False), ("ip6", True)):
                allowed = ", ".join(source for source in sources if (":" in source) == is_ipv6)
                match = f"iifname {INTERFACE} ether saddr {server.mac} {family} saddr != {{ {allowed} }}"
                lines.append(f"add rule inet landlord sources {match} counter name foreign_sources drop")
        subprocess.run(["nft", "-f", "-"], input="\n".join(lines) + "\n", text=True, check=True)

    def route(self, subnet: str, holder: str) -> None:
        # Both servers may send meanwhile, so that the steps cause no gap of their own.
        self.filter([*self.routes.items(), (subnet, holder)])
        is_ipv6 = ":" in subnet
        command = ["ip", "route", "replace", subnet, "dev", INTERFACE, "src", SOURCE_V6 if is_ipv6 else SOURCE_V4]
        if holder != ON_LINK:
            command += ["via", self.servers[holder].ipv6 if is_ipv6 else self.servers[holder].ipv4]
        subprocess.run(command, check=True)
        self.routes[subnet] = holder
        self.filter([*self.routes.items()])
        print(f"{time.strftime('%T')} {subnet} is routed to {holder}", file=sys.stderr)

    def control(self, path: str, fields: dict[str, str]) -> Answer:
        with self.changed:
            if path == "/connect":
                name = fields.pop("name")
                self.servers[name] = Server(**fields)
                self.filter([*self.routes.items()])
            elif path == "/route":
                self.route(fields["subnet"], fields["to"])
            elif path == "/set":
                self.mode, self.delay = fields["mode"], float(fields["delay"])
                self.changed.notify_all()
            return 200, {"routes": dict(self.routes), "is_switching": bool(self.switching)}

    def api(self, path: str, fields: dict[str, str]) -> Answer:
        with self.changed:
            subnet = next((one for one in self.routes if path == f"/failover/{one.partition('/')[0]}"), None)
            if subnet is None or self.routes[subnet] == ON_LINK:
                return error(404, "NOT_FOUND")
            if fields and (refusal := self.switch(subnet, fields["active_server_ip"])):
                return refusal
            netmask = str(ipaddress.ip_network(subnet).netmask)
            return 200, {
                "failover": {"netmask": netmask, "active_server_ip": self.api_name(subnet, self.routes[subnet])}
            }

    def api_name(self, subnet: str, name: str) -> str:
        return self.servers[name].ipv6_net if ":" in subnet else self.servers[name].ipv4

    def switch(self, subnet: str, destination: str) -> Answer | None:
        name = next((name for name in self.servers if self.api_name(subnet, name) == destination), None)
        if name is None:
            return error(404, "FAILOVER_NEW_SERVER_NOT_FOUND")
        if subnet in self.switching:
            return error(409, "FAILOVER_LOCKED")
        if self.routes[subnet] == name:
            return error(409, "FAILOVER_ALREADY_ROUTED")
        if self.mode == "fail":
            return error(500, "FAILOVER_FAILED")
        self.switching.add(subnet)
        try:
            # The waits release the lock.
            self.changed.wait_for(lambda: self.mode != "hang", HANG_SECONDS_MAX)
            self.changed.wait_for(lambda: False, self.delay)
            self.route(subnet, name)
        finally:
            self.switching.remove(subnet)
        return None


def error(status: int, code: str) -> Answer:
    return status, {"error": {"status": status, "code": code, "message": "from the lab's stand-in"}}


LANDLORD = Landlord()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        serve = LANDLORD.api if isinstance(self.connection, ssl.SSLSocket) else LANDLORD.control
        status, answer = serve(url.path, dict(parse_qsl(body or url.query)))
        content = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_GET

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        if self.path != "/":
            super().log_request(code, size)


class HttpServer(ThreadingHTTPServer):
    def server_bind(self) -> None:
        """Skips the lookup of its own name, because the namespace has no name server."""
        self.socket.bind(self.server_address)


def main() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATE, KEY)
    api = HttpServer((API_ADDRESS, 443), Handler)
    api.socket = context.wrap_socket(api.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=api.serve_forever, daemon=True).start()
    HttpServer(("127.0.0.1", 80), Handler).serve_forever()


if __name__ == "__main__":
    main()
