"""The page that follows one job through the code describes the code as it is.

A real job makes the calls of each call chain, and each link leads to the file of its function.

An excerpt is a `py` block after a paragraph that starts with a link to a function's file. Each of
its lines must occur in that function, in the same order. Indentation does not count, and lines that
the page does not quote may change freely.
"""

import ast
import asyncio
import re
import sys
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import FrameType

import pytest

from quorate import Scheduler
from quorate.testing import local_node
from quorate.worker import Worker

PAGE = Path(__file__).parents[2] / "docs/understand/one-job.md"
EXCERPT = re.compile(
    r"^\[`(?P<name>[\w.]+)`\]\((?P<link>\S+\.py)\)(?:.+\n)+\n```py\n(?P<code>(?s:.*?))^```",
    re.MULTILINE,
)
CHAIN = re.compile(r"^Call chain: (?:.+\n)+", re.MULTILINE)
OMISSION = "..."
LINK = re.compile(r"\[`(?P<name>[\w.]+)`\]\((?P<link>[^)]+\.py)\)")
HOP = re.compile(r"(?P<arrow>[→⇢]?)\s*\[?`(?P<name>[\w.]+)`(?:\]\((?P<link>[^#)]+))?")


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
        remaining = iter(functions(page.parent / link).get(name, []))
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


Place = tuple[str, str]  # a file, and the unqualified name of a function in it


def promised_calls(text: str) -> set[tuple[Place | None, Place]]:
    """Returns the (caller, callee) pairs of the chains. None stands for any caller."""
    calls: set[tuple[Place | None, Place]] = set()
    for chain in CHAIN.findall(text):
        file, hops = "", []
        for arrow, name, link in HOP.findall(chain):
            file = str((PAGE.parent / link).resolve()) if link else file
            hops.append((arrow, (file, name.rpartition(".")[2])))
        for (_, caller), (arrow, callee) in pairwise(hops):
            calls |= {(None, caller), (caller if arrow == "→" else None, callee)}
    return calls


@pytest.mark.real
async def test_a_real_job_makes_the_calls_of_every_chain() -> None:
    missing = promised_calls(PAGE.read_text(encoding="utf-8").partition("## Other paths")[0])
    assert len(missing) > 50
    loop, is_polled = asyncio.get_running_loop(), asyncio.Event()

    def place(frame: FrameType) -> Place:
        return frame.f_code.co_filename, frame.f_code.co_name

    def on_event(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and (caller := frame.f_back) is not None:
            if caller.f_code.co_qualname.startswith("FastPath."):  # the decorator of step 8
                caller = caller.f_back
            missing.difference_update({(None, place(frame)), (place(caller), place(frame))})
            if frame.f_code.co_qualname == "JobLongPolls.try_wait":
                loop.call_soon(is_polled.set)

    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def resize(path: str) -> str:
            await is_polled.wait()
            return f"small/{path}"

        async with Worker(app, nodes=[url]) as worker:
            await worker.registered.wait()
            # The first job, or one that meets a stall of the machine, may take another path.
            for _ in range(20):
                is_polled.clear()
                sys.setprofile(on_event)
                try:
                    handle = await resize.submit("a.jpg")
                    assert await handle.result() == "small/a.jpg"
                finally:
                    sys.setprofile(None)
                if not missing:
                    break
        await app.close()
    assert missing == set()


def test_links_lead_to_the_files_of_their_functions() -> None:
    links = LINK.findall(PAGE.read_text(encoding="utf-8"))
    assert len(links) > 30
    for name, link in links:
        defined = functions(PAGE.parent / link)
        assert any(name in (each, each.partition(".")[0]) for each in defined), (name, link)


def test_no_page_links_to_a_line_number() -> None:
    """Such a link would be outdated whenever the code above that line changes."""
    pages = PAGE.parents[1].rglob("*.md")
    assert [page.name for page in pages if ".py#L" in page.read_text(encoding="utf-8")] == []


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
