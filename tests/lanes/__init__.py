"""Divides the tests into a hermetic lane and a real lane, and runs them.

A test is hermetic unless it has the marker `real`. A hermetic test uses no other process and no
real socket, and never waits for the real clock, so the machine's load cannot change its result.

* `plugin` applies the rules of its lane to each test.
* `guard` fails a hermetic test that breaks those rules.
* `virtual_time` is the environment of async hermetic tests.
* `cheap_nodes` shortens the start of the nodes that hermetic tests build.
* `garbage` keeps garbage collections rare and short.
* `results` writes the results of a run to a file.
* `repeats` runs a real test that failed in CI twice more.
* `costs` records the CPU time of each case in `costs.txt`.
* `selection` chooses the cases of `make test` and of CI by those records.
* `shards` divides the tests among several processes.
* `parts.mk` defines the processes that `make` starts.
* `rooms` finds the tests of one subject for `make room`.
* `allowed_skips` fails a skipped test in CI unless its reason is listed.
* `nightly_parts` lists and runs the parts of `make nightly`.
"""

import pytest


def is_real(item: pytest.Item) -> bool:
    return item.get_closest_marker("real") is not None
