"""Reads YAML and JSON, and keeps the line numbers that messages need."""

import json
import json.decoder
import json.scanner
import re
from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

NEEDS = (
    "reading YAML needs an extra package: pip install 'quorate-scheduler[yaml]', or use JSON "
    "(kubectl get ... -o json)"
)
_YAML_TAG = "tag:yaml.org,2002:"


class Document(NamedTuple):
    """One parsed YAML or JSON document.

    `line` is the line on which the value starts, or 0 if the whole file is one line.
    """

    line: int
    value: Any


class _Located(dict[Any, Any]):
    """An object that knows the line where it starts."""

    line = 0


def line_of(value: Any) -> int:
    """Returns the line of an object that this module has read, or 0."""
    return value.line if isinstance(value, _Located) else 0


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
            value = _Located(value)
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
        import yaml
    except ImportError:
        raise ValueError(NEEDS) from None
    try:
        values = [*yaml.load_all(text.rstrip("\x1a"), _loader(yaml))]
    except yaml.YAMLError as error:
        problem = " ".join(str(error).split()).replace('in "<unicode string>", ', "")
        advice = ": render the template first (`helm template`)" if "{{" in text else ""
        raise ValueError(f"{problem}{advice}") from None
    return [Document(line_of(value), value) for value in values]


def _loader(yaml: Any) -> Any:
    """Returns a safe YAML loader. For Kubernetes, `=`, `2027-01-01` and `12:30` are strings, while
    PyYAML reads them as a special value, a date and a number in base 60."""
    loader: Any = type("Loader", (getattr(yaml, "CSafeLoader", yaml.SafeLoader),), {})

    def mapping(self: Any, node: Any) -> Iterator[_Located]:
        value = _Located()
        value.line = node.start_mark.line + 1
        yield value
        value.update(self.construct_mapping(node))

    def number(self: Any, node: Any) -> Any:
        if ":" in node.value:
            return node.value
        return yaml.SafeLoader.yaml_constructors[node.tag](self, node)

    loader.add_constructor(f"{_YAML_TAG}map", mapping)
    for tag in ("int", "float"):
        loader.add_constructor(f"{_YAML_TAG}{tag}", number)
    for tag in ("value", "timestamp", "merge"):
        loader.add_constructor(f"{_YAML_TAG}{tag}", lambda self, node: node.value)
    return loader
