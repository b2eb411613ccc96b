"""Reads TOML, JSON and YAML files for the commands that take them.

A duplicate key in an object is an error, because one of its values would be lost.
"""

import json
import re
from pathlib import Path
from typing import Any
lazy import tomllib

lazy import msgspec

from ..wire.parsing.text_encodings import read_text
from ..wire.parsing.yaml_reader import read_yaml
from .options import UsageError

_JSON = re.compile(r"\s*(?:\{|\[\s*[{\]])")  # A TOML table also begins with a bracket.
YAML = (".yaml", ".yml")


def read_document(path: str, *, has_yaml: bool = False) -> Any:
    """Parses a TOML or JSON file, or also a YAML file if `has_yaml` is set. The extension selects
    the format, ignoring case. If the extension is unknown, the first characters decide."""

    suffix = Path(path).suffix.lower()
    if suffix in YAML and not has_yaml:
        raise UsageError(f"{path} is YAML, which this command does not read: use TOML or JSON")
    try:
        text = read_text(Path(path))
        if suffix in YAML:
            documents = read_yaml(text)
            return documents[0] if len(documents) == 1 else documents
        if suffix == ".json" or (suffix != ".toml" and _JSON.match(text)):
            return _json(text)
        return tomllib.loads(text)
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {path}: {error}") from error


def _json(text: str) -> Any:
    """Parses one JSON value, or JSON lines with one object each. Raises ValueError, also for a
    duplicate key."""

    # `splitlines` would also split a string at U+2028.
    lines = [line for line in re.split(r"[\r\n]", text.strip()) if line.strip()]
    if len(lines) > 1 and all(line[:1] == "{" and line.rstrip()[-1:] == "}" for line in lines):
        return [_json(line) for line in lines]
    value = msgspec.json.decode(text)
    json.loads(text, object_pairs_hook=_reject_duplicates)
    return value


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> None:
    names = [name for name, _ in pairs]
    if len(set(names)) < len(names):
        duplicate = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"the field name {duplicate!r} appears twice in one JSON object")
