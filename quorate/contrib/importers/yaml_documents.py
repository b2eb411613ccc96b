"""Reads YAML and JSON, and keeps the line numbers that messages need."""

import json
import json.decoder
import json.scanner
import re
from bisect import bisect_left
from collections.abc import Callable
from typing import Any, NamedTuple

from ...wire.parsing.yaml_reader import InvalidYaml, Located, read_yaml


class Document(NamedTuple):
    """One parsed YAML or JSON document.

    `line` is the line on which the value starts, or 0 if the whole file is one line.
    """

    line: int
    value: Any


def line_of(value: Any) -> int:
    """Returns the line of an object that this module has read, or 0."""
    return value.line if isinstance(value, Located) else 0


def is_json(text: str) -> bool:
    return text.lstrip()[:1] in ("{", "[")


def json_documents(
    text: str, object_hook: Callable[[dict[str, Any]], Any] | None = None
) -> list[Document]:
    """Parses one JSON value, or several in a row. Raises ValueError."""
    line_breaks = (
        [found.start() for found in re.finditer("\n", text)] if "\n" in text.strip() else []
    )

    def parse_object(source: tuple[str, int], *arguments: Any) -> tuple[Any, int]:
        value, end = json.decoder.JSONObject(source, *arguments)  # type: ignore[attr-defined]
        if isinstance(value, dict) and line_breaks:
            value = Located(value)
            value.line = bisect_left(line_breaks, source[1]) + 1
        return value, end

    # Only the scanner that is written in Python reports where an object starts.
    decoder: Any = json.JSONDecoder(object_hook=object_hook)
    decoder.parse_object = parse_object
    decoder.scan_once = json.scanner.py_make_scanner(decoder)  # type: ignore[attr-defined]
    found, offset, start = [], 0, re.compile(r"[^\s,\x1a]")
    while next_value := start.search(text, offset):
        value, offset = decoder.raw_decode(text, next_value.start())
        found.append(Document(line_of(value), value))
    return found


def yaml_documents(text: str) -> list[Document]:
    """Returns the documents of a YAML stream, read as kubectl reads them. Raises ValueError."""
    try:
        values = read_yaml(text.rstrip("\x1a"), as_kubectl=True)
    except InvalidYaml as error:
        advice = ": render the template first (`helm template`)" if "{{" in text else ""
        raise ValueError(f"{error}{advice}") from None
    return [Document(line_of(value), value) for value in values]
