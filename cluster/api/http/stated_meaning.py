"""Reads which meaning a request has, on the routes where releases 0.2.0 and 0.3.0 differ."""

from __future__ import annotations

import json
from typing import Any

from cluster.api.endpoint_framework import ApiRequest, Header
from quorate.wire.cluster import STRICT_HEADER, WARNINGS_HEADER

STRICT = Header(
    STRICT_HEADER,
    "`true` selects the behaviour of `Scheduler(strict=True)`, and `false` that of `Scheduler()`. "
    "The default is `true` only in a cluster that has run at feature level 13.",
)


def is_strict(call: ApiRequest[Any, Any]) -> bool:
    stated = call.request.headers.get(STRICT_HEADER)
    if stated in ("true", "false"):
        return stated == "true"
    return call.services.raft.state.has_strict_defaults


def warning_headers(text: str) -> dict[str, str]:
    """Returns the headers of a response with a warning, if any. The SDK logs each text once."""
    return {WARNINGS_HEADER: json.dumps([text])} if text else {}
