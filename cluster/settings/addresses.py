"""Parses and validates network addresses in settings, and defines `SettingsError`."""

import ipaddress
import re
from collections.abc import Iterable

from quorate.wire.parsing.url_credential_masking import mask_bare_credentials


class SettingsError(ValueError):
    """A setting is invalid. The one-line message names the setting, its value and the fix."""

    def __init__(self, line: str) -> None:
        super().__init__(mask_bare_credentials(line))


def parse_address(text: str, key: str) -> tuple[str, int]:
    """Splits `host:port` or `[ipv6]:port`. Raises SettingsError that names `key`."""
    host, separator, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if not separator or not host or (":" in host and not bracketed):
        raise SettingsError(
            f"{key} = {text!r} is not an address: write host:port, for example 127.0.0.1:7001"
        )
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65_535):
        raise SettingsError(f"{key} = {text!r}: the port must be a number from 1 to 65535")
    return (host[1:-1] if bracketed else host), int(port)


def is_loopback(address: str) -> bool:
    """Return whether `host:port` can only be reached from this machine."""
    host, _ = parse_address(address, "address")
    if host == "localhost":
        return True  # The actual address is checked when the port is bound.
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False  # A host name may resolve differently later.
    return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback


def require_one_spelling(addresses: Iterable[str]) -> None:
    """Raise SettingsError if two addresses are different spellings of the same node. Each spelling
    would count as a voter, including the one that does not exist."""
    seen: dict[tuple[str, int], str] = {}
    for address in addresses:
        for endpoint in _normalized(address):
            first_spelling = seen.setdefault(endpoint, address)
            if first_spelling != address:
                raise SettingsError(
                    f"peers: {first_spelling} and {address} are the same node: use one spelling of "
                    "its address on all nodes"
                )


def _normalized(address: str) -> list[tuple[str, int]]:
    """Return the normalized (host, port) pairs for an address, without a DNS lookup."""
    host, port = parse_address(address, "peers")
    host = host.lower().rstrip(".")
    if host == "localhost":
        return [("127.0.0.1", port), ("::1", port)]
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return [(host, port)]
    return [(str(getattr(ip, "ipv4_mapped", None) or ip), port)]


def check_outgoing(alerts_to: str | None, dashboard_url: str, traces_to: str) -> None:
    """Validate the settings for alerts, dashboard links and traces. Raises SettingsError."""
    from quorate.system.outgoing.allowed_ip_rules import AddressRules

    try:
        if alerts_to is not None:
            AddressRules.parse(alerts_to)
    except ValueError as error:
        raise SettingsError(f"the setting alerts_to is invalid: {error}") from None
    if dashboard_url and not re.fullmatch(r"https?://[^/?#\s]+", dashboard_url):
        raise SettingsError(
            f"dashboard_url = {dashboard_url!r} is not a valid base URL: write e.g. "
            "https://jobs.example.com, with nothing after the host and port"
        )
    if traces_to and not traces_to.startswith(("http://", "https://")):
        raise SettingsError(
            f"traces_to = {traces_to!r} is not an HTTP URL: write the collector's "
            "OTLP/HTTP endpoint, e.g. http://127.0.0.1:4318"
        )
