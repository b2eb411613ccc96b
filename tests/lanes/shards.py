"""A pytest plugin that runs only a share of the selected tests: `--shard=2/4`."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", metavar="N/COUNT", help="run the Nth of COUNT consecutive shares")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if shard := config.getoption("--shard"):
        number, count = map(int, shard.split("/"))
        start, end = len(items) * (number - 1) // count, len(items) * number // count
        config.hook.pytest_deselected(items=items[:start] + items[end:])
        items[:] = items[start:end]
