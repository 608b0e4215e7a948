"""Python client for the Drover API. Each API call is a method that takes the request's fields as keyword arguments:

    drover = Client.from_environment()
    order = drover.OrderDomain(tenant="tenants/acme", plan="plans/small", image="images/debian13")
    print(drover.GetDomain(name=drover.wait(order).target).addresses)

The client adds a request id where a call supports one, and retries while the cluster is unavailable or rate-limited.
For client-streaming calls, use the generated stubs in `drover.v1` with `Client.channel`.
"""

import functools
import importlib
import ipaddress
import os
import pkgutil
import time
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import grpc
from google.protobuf.message_factory import GetMessageClass
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status

from . import v1

# Seconds between tries: longer than an election.
_PAUSES = (0.5, 1, 2, 4, 8)
_ANSWER_SECONDS = 45
# Keepalive pings fail a stream whose controller has lost power. By default gRPC stops after two pings without data.
_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.http2.max_pings_without_data", 0),
)
_METHODS = {
    method.name: method
    for module in pkgutil.iter_modules(v1.__path__)
    if module.name.endswith("_pb2")
    for service in importlib.import_module(f".v1.{module.name}", __name__).DESCRIPTOR.services_by_name.values()
    for method in service.methods
    if not method.client_streaming
}


class Error(Exception):
    """A rejected call or a failed operation. `reason` is a stable identifier, such as QUOTA_EXCEEDED."""

    def __init__(self, reason, message):
        super().__init__(message)
        self.reason = reason


def endpoint(domain, port=22, udp=False):
    """The address and port at which a guest's port is reached. Behind NAT, that needs a port forward."""
    if not domain.HasField("nat") and domain.addresses:
        return domain.addresses[0], port
    for forward in domain.port_forwards:
        if (forward.guest_port, forward.udp) == (port, udp):
            return domain.nat.address, forward.public_port
    raise Error("NOT_FOUND", f"{domain.name} has no address or port forward that leads to port {port}")


def _error(call):
    status, info = rpc_status.from_call(call), ErrorInfo()
    for detail in status.details if status else ():
        detail.Unpack(info)
    return Error(info.reason or call.code().name, call.details())


def _read_certificates(path):
    """A PEM file, also as Windows saves it."""
    data = Path(path).read_bytes()
    text = data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig", "replace")
    if "-----BEGIN CERTIFICATE-----" not in text or "-----END CERTIFICATE-----" not in text:
        raise Error("INVALID_FIELD", f"{path} contains no PEM certificate: use the cluster's ca.crt")
    return "".join(f"{line.strip()}\n" for line in text.splitlines() if line.strip()).encode()


def _is_loopback(host):
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class Client:
    def __init__(self, url, token, ca=None, allow_plaintext=False):
        """Connects to a controller's web port. `ca` is the path of the CA certificate, unless it is publicly trusted.

        An http:// URL of another machine exposes the token to the network, and needs `allow_plaintext`.
        """
        parts = urlsplit(url.strip())
        if parts.scheme == "https":
            roots = grpc.ssl_channel_credentials(_read_certificates(ca) if ca else None)
            self.channel = grpc.secure_channel(parts.netloc, roots, _CHANNEL_OPTIONS)
        elif parts.scheme == "http":
            is_local = _is_loopback(parts.hostname)
            if not is_local and not allow_plaintext:
                raise Error(
                    "PLAIN_TOKEN",
                    f"the token would cross the network to {parts.netloc} unencrypted: use an https:// URL. For a"
                    " cluster without TLS, pass allow_plaintext=True or set DROVER_ALLOW_PLAINTEXT=true",
                )
            # A proxy may be on another machine.
            direct = (("grpc.enable_http_proxy", 0),) if is_local else ()
            self.channel = grpc.insecure_channel(parts.netloc, _CHANNEL_OPTIONS + direct)
        else:
            raise Error("INVALID_FIELD", f"invalid URL {url!r}: expected one such as https://drover.example:7443")
        self.metadata = [("authorization", f"Bearer {token.strip()}")]

    @classmethod
    def from_environment(cls):
        """Creates a client from DROVER_URL, DROVER_TOKEN and the optional DROVER_CA and DROVER_ALLOW_PLAINTEXT."""
        is_allowed = os.environ.get("DROVER_ALLOW_PLAINTEXT", "").strip().lower() in ("1", "yes", "on", "true")
        try:
            return cls(os.environ["DROVER_URL"], os.environ["DROVER_TOKEN"], os.environ.get("DROVER_CA"), is_allowed)
        except KeyError as name:
            raise Error("INVALID_FIELD", f"the environment variable {name} is not set") from None

    def wait(self, operation):
        """Waits for an operation and returns it. Raises Error if it fails or is cancelled."""
        while not operation.HasField("finish_time"):
            operation = self.WaitOperation(name=operation.name, timeout={"seconds": 30})
        if operation.HasField("error"):
            raise Error(operation.error.reason, operation.error.message)
        return operation

    def __getattr__(self, name):
        if name not in _METHODS:
            raise AttributeError(f"Drover's API has no call {name}")
        return functools.partial(self._call, _METHODS[name])

    def _call(self, method, /, **fields):
        Request, Response = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
        if "request_id" in method.input_type.fields_by_name:
            fields.setdefault("request_id", str(uuid.uuid4()))
        how = (f"/{method.containing_service.full_name}/{method.name}", Request.SerializeToString, Response.FromString)
        if method.server_streaming:
            return _messages(self.channel.unary_stream(*how)(Request(**fields), metadata=self.metadata))
        for pause in (*_PAUSES, None):
            try:
                return self.channel.unary_unary(*how)(Request(**fields), _ANSWER_SECONDS, self.metadata)
            except grpc.RpcError as call:
                error = _error(call)
                if pause is None or (call.code() != grpc.StatusCode.UNAVAILABLE and error.reason != "RATE_LIMITED"):
                    raise error from None
                time.sleep(pause)


def _messages(stream):
    try:
        yield from stream
    except grpc.RpcError as call:
        raise _error(call) from None
    finally:
        stream.cancel()
