"""The rules for which IP addresses a request to a user-supplied URL may connect to.

The rules check addresses and never host names, because a name can resolve differently each time.
"""

import re
import socket
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    ip_address,
    ip_network,
)
from typing import NamedTuple, Self

from yarl import URL

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

# Cloud metadata services, which hand out the machine's credentials to any request.
METADATA: tuple[Network, ...] = (
    IPv4Network("169.254.0.0/16"),
    IPv6Network("fe80::/10"),
    IPv6Network("fd00:ec2::254/128"),
    IPv4Network("100.100.100.200/32"),
    IPv4Network("168.63.129.16/32"),
)
# RFC 3986, without a user and without steps like /../ in the path.
_LEGAL_URL = re.compile(
    r"https?://[a-z\d.-]+(?::\d+)?(?!.*/\.\.?(?:[/?]|$))"
    r"(?:[/?](?:[a-z\d._~/?!$&'()*+,;=:@-]|%[a-f\d]{2})*)?",
    re.IGNORECASE,
)

GLOBAL_UNICAST = IPv6Network("2000::/3")  # The allocated part of IPv6.
NAT64 = IPv6Network("64:ff9b::/96")


class AddressRules(NamedTuple):
    """An allowlist of IP addresses. `scope` is "any" (all except `METADATA`), "public" (globally
    routable addresses) or empty (none). `networks` are always allowed."""

    scope: str = "any"
    networks: tuple[Network, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses rules such as `public,10.2.0.0/16`. Raises ValueError."""
        scope, networks = "", []
        for word in filter(None, map(str.strip, text.split(","))):
            if word in ("any", "public"):
                scope = "any" if "any" in (word, scope) else word
                continue
            try:
                networks.append(ip_network(word))
            except ValueError:
                raise ValueError(
                    f"{word!r} is not a valid address or network: write any, public, or "
                    "networks like 10.2.0.0/16"
                ) from None
        if not scope and not networks:
            raise ValueError(
                "the list of allowed addresses for outgoing requests is empty: write any, "
                "public, or networks like 10.2.0.0/16"
            )
        return cls(scope, tuple(networks))

    def __str__(self) -> str:
        return ",".join([self.scope] * bool(self.scope) + list(map(str, self.networks)))

    def allow(self, address: str) -> bool:
        """Returns whether connecting to this IP address is allowed."""
        ip = _unwrap_ipv4(ip_address(address))
        if _is_in(ip, self.networks):
            return True
        if not self.scope or _is_in(ip, METADATA):
            return False
        return self.scope == "any" or _is_public(ip)


def parse_ip_literal(host: str) -> str | None:
    """Returns the normalised address if `host` is an IP literal in any notation, or else None."""
    try:
        return str(ip_address(host))
    except ValueError:
        pass
    try:
        return socket.inet_ntoa(socket.inet_aton(host))  # 2130706433, 0x7f.1 and the like
    except OSError, UnicodeEncodeError:
        return None


def _unwrap_ipv4(address: Address) -> Address:
    """Returns the IPv4 address embedded in a mapped or tunnelled IPv6 address, if there is one."""
    if isinstance(address, IPv4Address):
        return address
    if address in NAT64:
        return IPv4Address(int(address) & 0xFFFF_FFFF)
    teredo = address.teredo
    return address.ipv4_mapped or address.sixtofour or (teredo[1] if teredo else address)


def _is_in(address: Address, networks: tuple[Network, ...]) -> bool:
    return any(address.version == network.version and address in network for network in networks)


def _is_public(address: Address) -> bool:
    if isinstance(address, IPv6Address) and address not in GLOBAL_UNICAST:
        return False
    return address.is_global and not address.is_multicast


def verbatim_url(url: str) -> URL | str:
    """Protects a valid URL from normalisation, such as `%2F` to `/`, which would break a signature.
    A URL that needs encoding is returned as a string."""
    return URL(url, encoded=True) if _LEGAL_URL.fullmatch(url) else url
