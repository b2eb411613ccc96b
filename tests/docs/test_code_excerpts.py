"""The page that follows one job through the code quotes lines and functions that still exist.

An excerpt is a `py` block after a paragraph that starts with a link to a function's file. Each of
its lines must occur in that function, in the same order. Indentation does not count, and lines that
the page does not quote may change freely.
"""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/understand/one-job.md"
EXCERPT = re.compile(
    r"^\[`(?P<name>[\w.]+)`\]\((?P<link>\S+\.py)\)(?:.+\n)+\n```py\n(?P<code>(?s:.*?))^```",
    re.MULTILINE,
)
CHAIN = re.compile(r"^Call chain: (?:.+\n)+", re.MULTILINE)
OMISSION = "..."


@cache
def functions(file: Path) -> dict[str, list[str]]:
    """Returns the stripped lines of each function and method in the file, by qualified name."""
    text = file.read_text(encoding="utf-8")
    lines = [line.strip() for line in text.split("\n")]
    found = {}
    for top in ast.parse(text).body:
        prefix, members = (
            (f"{top.name}.", top.body) if isinstance(top, ast.ClassDef) else ("", [top])
        )
        for each in members:
            if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef):
                found[prefix + each.name] = lines[each.lineno - 1 : each.end_lineno]
    return found


def stale_excerpts(page: Path) -> list[str]:
    """Returns a message for the first outdated line of each excerpt."""
    stale = []
    for name, link, code in EXCERPT.findall(page.read_text(encoding="utf-8")):
        remaining = iter(functions(page.parent / link).get(name, ()))
        for line in map(str.strip, code.splitlines()):
            if line != OMISSION and line not in remaining:  # `in` consumes lines up to the match.
                stale.append(f"{name} in {link} does not have this line here: {line}")
                break
    return stale


def unknown_calls(page: Path) -> list[str]:
    """Returns the names in call chains that no file which the page links to defines."""
    text = page.read_text(encoding="utf-8")
    links = set(re.findall(r"\]\((\S+\.py)\)", text))
    known = {name for link in links for name in functions(page.parent / link)}
    known |= {name.rpartition(".")[2] for name in known}
    named = re.findall(r"`([\w.]+)`", "".join(CHAIN.findall(text)))
    return [name for name in named if name not in known]


def test_every_quoted_line_is_in_its_function() -> None:
    """If this fails, copy the changed line into the page, and check the sentence above it."""
    assert stale_excerpts(PAGE) == []


def test_every_block_but_the_opening_example_is_checked() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert len(EXCERPT.findall(text)) == text.count("```py") - 1 > 0


def test_call_chains_name_functions_that_exist() -> None:
    assert unknown_calls(PAGE) == []
    assert unknown_calls(PAGE.with_name("consensus.md")) == []


def test_outdated_lines_and_names_are_found(tmp_path: Path) -> None:
    source = (
        "class A:\n    def f(self):\n        a()\n        b()\n        c()\ndef g():\n    d()\n"
    )
    (tmp_path / "code.py").write_text(source, encoding="utf-8")
    excerpts = [("A.f", "a()\n...\nc()"), ("A.f", "c()\nb()"), ("A.f", "d()"), ("gone", "a()")]
    text = "Call chain: `A.f`, `f`, `g`, `B.f`, `gone`\n\n"
    text += "".join(
        f"[`{name}`](code.py) runs.\n\n```py\n{code}\n```\n\n" for name, code in excerpts
    )
    page = tmp_path / "page.md"
    page.write_text(text, encoding="utf-8")
    assert [each.rpartition(" ")[2] for each in stale_excerpts(page)] == ["b()", "d()", "a()"]
    assert unknown_calls(page) == ["B.f", "gone"]
