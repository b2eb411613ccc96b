"""Reads YAML by the rules of version 1.2, although PyYAML implements 1.1. As in JSON, `no`, `on`,
`12:30` and dates stay strings."""

import re
from functools import cache
from typing import Any, ClassVar

lazy import yaml

NEEDS = "reading YAML needs an extra package: pip install 'quorate-scheduler[yaml]'"

_SCALAR_RESOLVERS = (
    ("null", r"~|null|Null|NULL|", ["~", "n", "N", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", [*"tTfF"]),
    ("int", r"[-+]?(?:0|[1-9][0-9]*)", [*"-+0123456789"]),
    ("float", r"[-+]?(?:\.[0-9]+|[0-9]+\.[0-9]*)(?:[eE][-+]?[0-9]+)?", [*"-+.0123456789"]),
    ("float", r"[-+]?(?:0|[1-9][0-9]*)[eE][-+]?[0-9]+", [*"-+0123456789"]),
)


def read_yaml(text: str) -> Any:
    """Returns the document, or a list if there are several. Raises ValueError."""
    try:
        import yaml
    except ImportError:
        raise ValueError(NEEDS) from None
    try:
        documents = [each for each in yaml.load_all(text, _loader()) if each is not None]
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).split()).replace('"<unicode string>", ', "")) from None
    return documents[0] if len(documents) == 1 else documents


@cache
def _loader() -> Any:

    class Loader(yaml.SafeLoader):  # type: ignore[misc]
        """A loader without the implicit types of YAML 1.1, which rejects duplicate keys."""

        yaml_implicit_resolvers: ClassVar[dict[str, Any]] = {
            "<": [(f"{_TAG}merge", re.compile("<<"))]
        }

        def construct_mapping(self, node: Any, deep: bool = False) -> Any:
            names = [key.value for key, _ in node.value if key.tag != f"{_TAG}merge"]
            if len(set(names)) < len(names):
                duplicate = next(name for name in names if names.count(name) > 1)
                line = node.start_mark.line + 1
                raise ValueError(
                    f"the field name {duplicate!r} appears twice in one YAML mapping (line {line})"
                )
            return super().construct_mapping(node, deep)

    for kind, pattern, first in _SCALAR_RESOLVERS:
        Loader.add_implicit_resolver(f"{_TAG}{kind}", re.compile(f"(?:{pattern})$"), first)
    return Loader


_TAG = "tag:yaml.org,2002:"
