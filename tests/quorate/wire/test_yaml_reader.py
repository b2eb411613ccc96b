"""Quorate's own YAML files have the values of JSON, and Kubernetes files those of kubectl."""

import sys
from typing import Any

import pytest

from quorate.wire.parsing.yaml_reader import InvalidYaml, read_yaml

both_kinds = pytest.mark.parametrize("as_kubectl", [False, True])


@pytest.mark.parametrize(
    ("text", "own", "in_kubectl"),
    [
        ("no", "no", False),
        ("on", "on", True),
        ("007", "007", 7),
        ("0644", "0644", 0o644),
        ("1_000", "1_000", 1000),
        ("'12'", "12", "12"),
        ("12", 12, 12),
        ("-1.5", -1.5, -1.5),
        ("true", True, True),
        ("~", None, None),
        ("2026-12-24", "2026-12-24", "2026-12-24"),
        ("12:30", "12:30", "12:30"),
        ("=", "=", "="),
        ("<<", "<<", "<<"),
        ("<<EOF", "<<EOF", "<<EOF"),
    ],
)
def test_a_scalar_has_the_meaning_of_its_kind_of_file(text: str, own: Any, in_kubectl: Any) -> None:
    assert repr(read_yaml(f"a: {text}")) == repr([{"a": own}])
    assert repr(read_yaml(f"a: {text}", as_kubectl=True)) == repr([{"a": in_kubectl}])


def test_a_key_is_not_converted_in_quorates_own_files() -> None:
    assert read_yaml("on: 1\nn: 2") == [{"on": 1, "n": 2}]


def test_a_duplicate_key_is_an_error_except_for_kubectl() -> None:
    text = "a: 1\nb: 2\na: 3"
    with pytest.raises(InvalidYaml, match=r"'a' appears twice .*line 3"):
        read_yaml(text)
    assert read_yaml(text, as_kubectl=True) == [{"a": 3, "b": 2}]


@both_kinds
def test_a_key_overrides_a_merged_key(as_kubectl: bool) -> None:
    text = "a: &a {x: 1, z: 1}\nouter: {b: &b {<<: *a, x: 2}}\nc: {<<: *b}"
    (document,) = read_yaml(text, as_kubectl=as_kubectl)
    assert document["outer"]["b"] == document["c"] == {"x": 2, "z": 1}


def test_tabs_may_separate_tokens_for_kubectl() -> None:
    text = "a:\tb\t# comment\nc: d\te\t\n"
    assert read_yaml(text, as_kubectl=True) == [{"a": "b", "c": "d\te"}]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("|\n  \tQ1\n  a\t1\n", "\tQ1\na\t1\n"),
        ("{default:, type: any}", {"default": None, "type": "any"}),
        ("{choices:[x, y]}", {"choices": ["x", "y"]}),
        ("{c:{$param: c}}", {"c": {"$param": "c"}}),
    ],
)
def test_quorates_own_files_may_have_what_libyaml_refuses(text: str, value: Any) -> None:
    assert read_yaml(f"a: {text}") == [{"a": value}]


@both_kinds
def test_an_indentation_with_tabs_is_named(as_kubectl: bool) -> None:
    with pytest.raises(InvalidYaml, match="indent with spaces"):
        read_yaml("a:\n\tb: 1", as_kubectl=as_kubectl)


def test_the_mappings_of_several_documents_know_their_lines() -> None:
    first, second = read_yaml("a: 1\n---\n# empty\n---\nb:\n  c: 2", as_kubectl=True)
    assert (first.line, second.line, second["b"].line) == (1, 5, 6)


@both_kinds
@pytest.mark.parametrize("line", ["\tb: 2", "b: *unknown", "b: {{ x }}", "b: !custom x"])
def test_an_error_names_its_line(line: str, as_kubectl: bool) -> None:
    with pytest.raises(InvalidYaml, match="line 2"):
        read_yaml(f"a: 1\n{line}", as_kubectl=as_kubectl)


@both_kinds
def test_deep_nesting_is_refused_only_beyond_the_limit_of_templates(as_kubectl: bool) -> None:
    assert read_yaml("{a: " * 300 + "}" * 300, as_kubectl=as_kubectl)
    with pytest.raises(InvalidYaml, match="nested too deeply"):
        read_yaml("- " * 200_000, as_kubectl=as_kubectl)


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "yaml", None)
    with pytest.raises(ValueError, match=r"pip install 'quorate-scheduler\[yaml\]'"):
        read_yaml("a: 1")
