"""A pytest plugin that runs only a share of the tests.

`--part=2/4` takes a quarter of the files, and imports no others. A file's part depends only on its
name. `--shard=2/4` takes a quarter of the selected cases, so it also divides a single file.
"""

import zlib
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", metavar="N/COUNT", help="run the Nth of COUNT shares of the files")
    parser.addoption("--shard", metavar="N/COUNT", help="run the Nth of COUNT consecutive shares")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    part = config.getoption("--part")
    if not part or not collection_path.match("test_*.py"):
        return None
    number, count = map(int, part.split("/"))
    if zlib.crc32(collection_path.name.encode()) % count != number - 1:
        return True
    return None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if shard := config.getoption("--shard"):
        number, count = map(int, shard.split("/"))
        start, end = len(items) * (number - 1) // count, len(items) * number // count
        config.hook.pytest_deselected(items=items[:start] + items[end:])
        items[:] = items[start:end]
