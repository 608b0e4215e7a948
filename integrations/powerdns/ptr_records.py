"""Finds the zone of an address, and changes its PTR record through the HTTP API of PowerDNS."""

import http.client
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

Address = IPv4Address | IPv6Address

# A change takes up to four requests, and the controller waits 30 s for the receiver.
TIMEOUT_SECONDS = 5
ZONES_MAX = 100_000
RESPONSE_BYTES_MAX = 32 << 20


class PowerDnsError(Exception):
    """PowerDNS is unreachable, or has rejected a request."""


class NoZoneError(Exception):
    """PowerDNS has no zone in which the record could be written."""


def classless_range(label: str) -> range:
    """The last octets that the first label of an RFC 2317 zone covers: `64/26`, `64-26` or `64-127`."""
    match = re.fullmatch(r"([0-9]{1,3})([-/])([0-9]{1,3})", label)
    if not match:
        return range(0)
    first, second = int(match[1]), int(match[3])
    as_range = range(first, second + 1) if match[2] == "-" else range(0)
    as_prefix = range(first, first + (1 << (32 - second))) if 24 <= second <= 32 else range(0)
    # `0-27` is a prefix, because 0 to 27 is no subnet. `0-31` could be either, and is a range.
    subnets = (each for each in (as_range, as_prefix) if len(each).bit_count() == 1 and first % len(each) == 0)
    return next(subnets, as_range)


def locate(address: Address, zones: Iterable[str]) -> tuple[str, str] | None:
    """The most specific of these zones for the address, and the record's name in it. Names end with a dot."""
    name = address.reverse_pointer + "."
    last_label, _, parent = name.partition(".")
    label_bits = 8 if address.version == 4 else 4
    candidates = []
    for zone in zones:
        first_label, _, zone_parent = zone.partition(".")
        if f".{name}".endswith(f".{zone}"):
            candidates.append((1 << label_bits * (name.count(".") - zone.count(".")), zone, name))
        elif address.version == 4 and zone_parent == parent and int(last_label) in classless_range(first_label):
            candidates.append((len(classless_range(first_label)), zone, f"{last_label}.{zone}"))
    return min(candidates)[1:] if candidates else None


@dataclass(frozen=True)
class PowerDns:
    """One authoritative server."""

    url: str
    api_key: str
    ttl: int

    def publish(self, address: Address, host_name: str) -> None:
        """Replaces the address's PTR record, or removes it if the name is empty. Idempotent."""
        zones = self._zones_near(address)
        found = locate(address, zones)
        path = "zones/" + quote(zones[found[0]], safe="=") if found else ""
        zone = self._request("GET", f"{path}?rrsets=false") if found else {}
        if found and zone["kind"] == "Slave":
            problem = f"{found[0]} is a secondary zone"
        elif found:
            change: dict[str, object] = {"name": found[1], "type": "PTR", "changetype": "DELETE"}
            if host_name:
                records = [{"content": f"{host_name}.", "disabled": False}]
                change |= {"changetype": "REPLACE", "ttl": self.ttl, "records": records}
            if not zone.get("soa_edit_api"):
                # Without this setting, which pdnsutil omits, the serial stays, and secondaries miss the change.
                self._request("PUT", path, {"soa_edit_api": "INCREASE"})
            self._request("PATCH", path, {"rrsets": [change]})
            return
        else:
            problem = f"PowerDNS has no zone for {address.reverse_pointer}"
        if host_name:
            raise NoZoneError(problem)

    def _zones_near(self, address: Address) -> dict[str, str]:
        """The ids of the zones within the address's /8, by name. A search omits the server's many forward zones."""
        labels = address.reverse_pointer.split(".")
        suffix = ".".join(labels[-3:] if address.version == 4 else labels[-4:])
        query = urlencode({"q": f"*{suffix}", "object_type": "zone", "max": ZONES_MAX})
        return {zone["name"].lower(): zone["zone_id"] for zone in self._request("GET", f"search-data?{query}")}

    def _request(self, method: str, path: str, body: object = None) -> Any:
        # Unlike urllib, http.client does not pass the key on to a proxy or to the target of a redirect.
        url = urlsplit(self.url)
        connect = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        connection = connect(url.netloc, timeout=TIMEOUT_SECONDS)
        try:
            connection.request(
                method,
                f"{url.path.rstrip('/')}/api/v1/servers/localhost/{path}",
                None if body is None else json.dumps(body),
                {"X-API-Key": self.api_key, "Accept": "application/json", "Content-Type": "application/json"},
            )
            response = connection.getresponse()
            text = response.read(RESPONSE_BYTES_MAX)
            if response.status not in (200, 204):
                hint = ": check powerdns_api_key" if response.status == 401 else ""
                raise PowerDnsError(f"PowerDNS returned {response.status} {text[:300].decode('latin-1')!r}{hint}")
            return json.loads(text) if method == "GET" else None
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise PowerDnsError(f"{self.url}: {error}") from error
        finally:
            connection.close()
