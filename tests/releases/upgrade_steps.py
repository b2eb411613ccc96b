"""A pytest plugin that takes a step of the changelog for the tests of the last release.

Their workers turn on the built-in tasks. Otherwise each test of those tasks would check nothing,
and would wait for its timeout.
"""

import os

from quorate import Worker


def pytest_configure() -> None:
    os.environ.update(QUORATE_WORKER_COMMAND="true", QUORATE_WORKER_HTTP="true")
    defaults = Worker.__init__.__kwdefaults__
    assert defaults and "built_in" in defaults
    defaults["built_in"] = ("command", "http")
