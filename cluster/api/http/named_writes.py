"""`If-None-Match`, with which a write to a named resource, such as an alert, only creates."""

from typing import Any

from cluster.api.http.endpoint_framework import ApiRequest, Header

IF_NONE_MATCH = Header(
    "If-None-Match", "With `*`, the request only creates. If the name is taken, it gets 412."
)


def only_creates(call: ApiRequest[Any, Any]) -> bool:
    return call.request.headers.get(IF_NONE_MATCH.name, "").strip() == "*"
