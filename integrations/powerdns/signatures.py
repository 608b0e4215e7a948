"""Verifies symmetric Standard Webhooks signatures (https://www.standardwebhooks.com)."""

import base64
import hmac
import re
from collections.abc import Sequence
from email.message import Message

# The limit of the specification's reference libraries. Each attempt of a delivery has a new timestamp.
TOLERANCE_SECONDS = 300
SECRET_BYTES_MIN = 24


class SignatureError(Exception):
    """The request is not a recent one from a holder of the secret."""


def parse_secret(text: str) -> bytes:
    """Raises ValueError, which does not quote the secret."""
    secret = base64.b64decode(text.removeprefix("whsec_"), validate=True)
    if len(secret) < SECRET_BYTES_MIN:
        raise ValueError("the secret is too short")
    return secret


def verify(secrets: Sequence[bytes], headers: Message, body: bytes, now: float) -> None:
    """Accepts a request if any of its signatures matches any secret. During a rotation it has two signatures."""
    timestamp = str(headers.get("webhook-timestamp", ""))
    if not re.fullmatch(r"[0-9]{1,12}", timestamp):
        raise SignatureError("webhook-timestamp is missing or invalid")
    signed = f"{headers.get('webhook-id', '')}.{timestamp}.".encode() + body
    expected = [b"v1," + base64.b64encode(hmac.digest(secret, signed, "sha256")) for secret in secrets]
    given = str(headers.get("webhook-signature", "")).encode().split()
    if not any(hmac.compare_digest(ours, theirs) for ours in expected for theirs in given):
        raise SignatureError("no signature matches: check webhook_secret")
    if abs(now - int(timestamp)) > TOLERANCE_SECONDS:
        raise SignatureError(f"webhook-timestamp is off by {abs(now - int(timestamp)):.0f} s: check the clocks")
