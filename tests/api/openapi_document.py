"""The OpenAPI document, built once. It is the same on every node, and takes a second to build."""

import json
from functools import cache
from typing import Any

from cluster.api.swagger_ui import OpenApiDocument

_build = OpenApiDocument._build  # `conftest.py` replaces the method.


@cache
def encoded_document() -> bytes:
    return _build(OpenApiDocument.__new__(OpenApiDocument))


@cache
def document() -> dict[str, Any]:
    return json.loads(encoded_document())
