"""Puts a warning into the headers of a response."""

import json

from quorate.wire.cluster import WARNINGS_HEADER


def warning_headers(text: str) -> dict[str, str]:
    """Returns the headers of a response with a warning, if any. The SDK logs each text once."""
    return {WARNINGS_HEADER: json.dumps([text])} if text else {}
