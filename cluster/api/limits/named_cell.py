"""Tells whether a request that sets a limit has chosen its cell."""

from typing import Any

from cluster.api.http.api_key_headers import request_api_key
from cluster.api.http.endpoint_framework import ApiRequest
from quorate.wire.cluster import CELL_HEADER


def names_cell(call: ApiRequest[Any, Any]) -> bool:
    headers = call.request.headers
    return "@" in request_api_key(headers) or CELL_HEADER in headers
