"""Reads the headers for the trace collector from OpenTelemetry's environment variables."""

import re
from collections.abc import Mapping
from urllib.parse import unquote

from .addresses import SettingsError

HEADER_VARIABLES = ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS")
HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)


def collector_headers(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the headers of the first of OpenTelemetry's variables that is set. Raises
    SettingsError, whose message leaves out the values because they are secret."""
    variable = next((name for name in HEADER_VARIABLES if environ.get(name)), None)
    if variable is None:
        return {}
    headers = {}
    for entry in filter(str.strip, environ[variable].split(",")):
        name, equals, encoded = map(str.strip, entry.partition("="))
        value = unquote(encoded)
        if not (equals and HEADER_NAME.fullmatch(name) and value.isprintable()):
            raise SettingsError(
                f"{variable} is invalid: write pairs such as api-key=KEY,team=shop, and write a "
                "comma in a value as %2C"
            )
        headers[name.lower()] = value
    return headers
