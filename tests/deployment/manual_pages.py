"""Reads the code blocks of the manual, so that a test types what a reader would type."""

import re
from pathlib import Path
from textwrap import dedent

from tests.releases import ROOT

BLOCK = re.compile(r"^ *```(\w+)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


class Page:
    """`unused` has the blocks of commands and settings that no test has taken yet."""

    def __init__(self, name: str, checkout: Path = ROOT) -> None:
        self._name = name
        found = BLOCK.findall((checkout / "docs/run" / name).read_text())
        self._blocks = [dedent(text) for _, text in found]
        self.unused = [dedent(text) for language, text in found if language in ("sh", "toml")]

    def __getitem__(self, words: str) -> str:
        """Returns the only block that has these words."""
        found = [block for block in self._blocks if words in block]
        assert len(found) == 1, f"{len(found)} blocks of {self._name} have {words!r}"
        self.unused = [block for block in self.unused if block != found[0]]
        return found[0]
