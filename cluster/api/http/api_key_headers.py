"""The headers in which a request carries its API key."""

from collections.abc import Mapping

from cluster.services.access.principals import KEY_PREFIX, NODE_PREFIX
from quorate.wire.cluster import TENANT_HEADER

KEY_HEADER = "X-Quorate-Key"  # For deployments in which a proxy uses Authorization.
KEY_HEADERS = ("Authorization", KEY_HEADER, TENANT_HEADER)


def request_api_key(headers: Mapping[str, str]) -> str:
    """Returns the request's API key, or "" if it has none. Other values of Authorization are
    ignored, because they may be meant for a proxy."""
    scheme, _, rest = headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer" and (token := rest.strip()).startswith((KEY_PREFIX, NODE_PREFIX)):
        return token
    return headers.get(KEY_HEADER, "").strip()
