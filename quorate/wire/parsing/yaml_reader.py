"""Reads YAML, for Quorate's own files and for those of Kubernetes.

Dates, `12:30` and `=` are strings in both. Otherwise, each kind of file keeps its own meaning:

    text              Quorate's files, as in JSON    Kubernetes files, as in kubectl
    no, on            a string                       a boolean
    0644              a string                       an octal number
    a duplicate key   an error                       the last value wins
    {a:[1]}           a mapping with a list          an error
"""

import re
from collections.abc import Iterator
from functools import cache
from typing import Any

_TAG = "tag:yaml.org,2002:"
_JSON_SCALAR = re.compile(
    r"""
      (?P<null>  ~ | null | Null | NULL | )
    | (?P<bool>  true | True | TRUE | false | False | FALSE )
    | (?P<int>   [-+]? (?: 0 | [1-9][0-9]* ) )
    | (?P<float> [-+]? (?: \.[0-9]+ | [0-9]+\.[0-9]* ) (?: [eE][-+]?[0-9]+ )?
               | [-+]? (?: 0 | [1-9][0-9]* ) [eE][-+]?[0-9]+ )
    | (?P<merge> << )
    """,
    re.VERBOSE,
)


class InvalidYaml(ValueError):
    """The text cannot be read as YAML. The message may quote a part of the text."""


class Located(dict[Any, Any]):
    """A mapping that knows the line where it starts."""

    line = 0


def read_yaml(text: str, *, as_kubectl: bool = False) -> list[Any]:
    """Returns the documents of a text, without the empty ones. With `as_kubectl`, each mapping is
    `Located`. Raises InvalidYaml, or ValueError if the extra `yaml` is not installed."""
    try:
        import yaml
    except ImportError:
        raise ValueError(
            "reading YAML needs an extra: pip install 'quorate-scheduler[yaml]', or use JSON"
        ) from None
    try:
        return [each for each in yaml.load_all(text, _loader(as_kubectl)) if each is not None]
    except RecursionError:
        raise InvalidYaml("the YAML is nested too deeply") from None
    except (yaml.YAMLError, ValueError) as error:
        problem = " ".join(str(error).split()).replace('"<unicode string>", ', "")
        if "cannot start any token" in problem:  # libyaml does not name the character.
            problem += ": indent with spaces, not tabs, and quote text that starts with @, % or `"
        raise InvalidYaml(problem) from None


@cache
def _loader(as_kubectl: bool) -> Any:
    from yaml import CSafeLoader, SafeLoader, ScalarNode
    from yaml.composer import Composer

    class LibyamlLoader(Composer, CSafeLoader):  # type: ignore[misc]
        """Accepts the same syntax as kubectl. The tree is built in Python, where deep nesting
        raises an exception instead of overflowing the stack."""

        def __init__(self, text: str) -> None:
            CSafeLoader.__init__(self, text)
            Composer.__init__(self)

    base: Any = LibyamlLoader if as_kubectl else SafeLoader

    class Loader(base):  # type: ignore[misc]
        def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
            is_plain_scalar = kind is ScalarNode and implicit[0]
            if is_plain_scalar and not as_kubectl:
                match = _JSON_SCALAR.fullmatch(value)
                return f"{_TAG}{match.lastgroup if match else 'str'}"
            if is_plain_scalar and ":" in value:  # PyYAML would read a number in base 60.
                return f"{_TAG}str"
            return super().resolve(kind, value, implicit)

        def compose_mapping_node(self, anchor: Any) -> Any:
            node = super().compose_mapping_node(anchor)
            if not as_kubectl:
                _reject_duplicates([key for key, _ in node.value if isinstance(key, ScalarNode)])
            return node

    for tag in ("timestamp", "value", "merge"):
        Loader.add_constructor(f"{_TAG}{tag}", Loader.construct_yaml_str)
    if as_kubectl:
        Loader.add_constructor(f"{_TAG}map", _construct_located)
    return Loader


def _reject_duplicates(keys: list[Any]) -> None:
    names = set()
    for key in keys:
        if key.value in names and key.tag != f"{_TAG}merge":
            line = key.start_mark.line + 1
            raise ValueError(
                f"the field name {key.value!r} appears twice in one YAML mapping (line {line})"
            )
        names.add(key.value)


def _construct_located(loader: Any, node: Any) -> Iterator[Located]:
    mapping = Located()
    mapping.line = node.start_mark.line + 1
    yield mapping  # PyYAML resumes the generator later, so that nested values can refer to it.
    mapping.update(loader.construct_mapping(node))
