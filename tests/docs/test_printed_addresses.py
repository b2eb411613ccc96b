"""The pages and sections that messages and alert rules name exist, also for the last release."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.services.problems.kinds import KINDS
from quorate.cli import main
from tests.docs.page_anchors import anchor, anchors
from tests.releases import LAST_RELEASE, RELEASES, ROOT, unpack

SHIPPED = ("cluster", "quorate", "config")
RUNBOOKS = "docs/run/runbooks.md"
# A section follows its page as an anchor, or in words: "docs/run/members.md, two clusters ...".
PAGE = re.compile(r"(docs/[\w/.-]+\.md)(?:#([\w-]+)|, ([\w ]+))?")
RUNBOOK = re.compile(r'(?:\(runbook: |the runbook, |the runbook ")(\w[\w -]+)')


def printed_texts(path: Path) -> list[str]:
    """Returns the parts of a file that can reach a user. Comments and docstrings cannot."""
    text = path.read_text(encoding="utf-8", errors="replace")
    if "docs/" not in text and "runbook" not in text:
        return []
    if path.suffix != ".py":
        return [line for line in text.splitlines() if not line.lstrip().startswith("#")]
    nodes = list(ast.walk(ast.parse(text)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant)]
    return [str(node.value) for node in constants if node not in docstrings]


def addresses(checkout: Path) -> Iterator[tuple[str, str]]:
    """Yields each page with its section, which is empty for a whole page."""
    paths = [path for folder in SHIPPED for path in (checkout / folder).rglob("*")]
    for path in paths:
        if path.is_dir() or path.suffix == ".pyc":
            continue
        for text in printed_texts(path):
            for page, as_anchor, in_words in PAGE.findall(text):
                yield page, as_anchor or in_words
            yield from ((RUNBOOKS, section) for section in RUNBOOK.findall(text))


def dead_addresses(checkout: Path) -> set[tuple[str, str]]:
    found = set(addresses(checkout))
    assert found
    return {address for address in found if not exists(*address)}


def exists(page: str, section: str) -> bool:
    if not (ROOT / page).is_file():
        return False
    return not section or anchor(section) in anchors(ROOT / page)


@pytest.mark.real
def test_the_addresses_of_the_last_release_lead_somewhere(tmp_path: Path) -> None:
    assert dead_addresses(unpack(RELEASES[LAST_RELEASE], tmp_path, *SHIPPED)) == set()


def test_the_addresses_of_this_checkout_lead_somewhere() -> None:
    assert dead_addresses(ROOT) == set()


def test_the_command_line_opens_every_address(capsys: pytest.CaptureFixture[str]) -> None:
    runbooks = {(RUNBOOKS, kind.runbook) for kind in KINDS.values()}
    for page, section in {*addresses(ROOT), *runbooks}:
        assert main(["manual", f"{page}#{section}"]) == 0
        heading = capsys.readouterr().out.partition("\n")[0].lstrip("#")
        assert section in ("", anchor(heading))


def test_messages_name_the_command_that_opens_their_page() -> None:
    """A user who has installed the wheel has no folder `docs`."""
    paths = [path for folder in ("cluster", "quorate") for path in (ROOT / folder).rglob("*.py")]
    texts = [text for path in paths for text in printed_texts(path)]
    bare = [text for text in texts if PAGE.search(text) and "quorate manual docs/" not in text]
    assert bare == [RUNBOOKS]  # The field `runbook` of a problem.
    assert [text for text in texts if RUNBOOK.search(text)] == []


@pytest.mark.parametrize(
    ("name", "text", "dead"),
    [
        ("a.py", 'log("see docs/gone.md")', ("docs/gone.md", "")),
        ("a.py", f'log("see {RUNBOOKS}, full " "moon")', (RUNBOOKS, "full moon")),
        ("a.py", 'log(f"{node} (runbook: full moon)")', (RUNBOOKS, "full moon")),
        ("a.py", 'log("see the runbook, full moon")', (RUNBOOKS, "full moon")),
        ("a.yml", 'text: follow the runbook "Full moon".', (RUNBOOKS, "Full moon")),
        ("a.yml", f"text: see {RUNBOOKS}#full-moon now", (RUNBOOKS, "full-moon")),
    ],
)
def test_a_dead_address_is_found(
    name: str, text: str, dead: tuple[str, str], tmp_path: Path
) -> None:
    (tmp_path / "config").mkdir()
    (tmp_path / "config" / name).write_text(text, encoding="utf-8")
    assert dead_addresses(tmp_path) == {dead}
