"""How jobs of a task are gathered, so that one call of its function does the work of many."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, Literal

from ..clients.durations import Duration, to_seconds
from ..errors import TaskDefinitionError

SIZE_MAX = 10_000


class Batch:
    """`@app.task(batch=Batch(size=100, wait=60))`: the function gets a list of what up to `size`
    jobs were submitted with, at most `wait` after the first of them came, and returns a list with
    a result for each. An exception in that list is the end of its job alone.

    `key`: only jobs for which it gives the same come together; a function of what a job was
    submitted with, or the name of a field. `coalesce="latest"`: of such jobs only the latest is
    handed to the function, and its result is that of all."""

    __slots__ = ("coalesce", "key_of", "size", "wait_seconds")

    def __init__(
        self,
        size: int = 100,
        wait: Duration = 1,
        key: str | Callable[[Any], object] | None = None,
        coalesce: Literal["latest"] | None = None,
    ) -> None:
        if not 1 <= size <= SIZE_MAX:
            raise TaskDefinitionError(f"a batch has 1 to {SIZE_MAX} jobs, not {size}")
        if coalesce not in (None, "latest"):
            raise TaskDefinitionError(f"coalesce is 'latest' or left out, not {coalesce!r}")
        self.size = size
        self.wait_seconds = to_seconds(wait)
        self.key_of = _field(key) if isinstance(key, str) else key or _same
        self.coalesce = coalesce


def check_batch(batch: Any, kind: str | None, timeout: Duration) -> None:
    """What a task says of its batch. Raises TaskDefinitionError."""
    if not isinstance(batch, Batch):
        raise TaskDefinitionError(f"write batch=Batch(size=100), not batch={batch!r}")
    if kind not in (None, "async", "thread"):
        raise TaskDefinitionError(f"a batch runs as async or in a thread, not in a {kind}")
    try:
        timeout_seconds = to_seconds(timeout)
    except ValueError:
        return  # which is told with what is wrong with the other options
    if timeout_seconds <= batch.wait_seconds:
        raise TaskDefinitionError(
            f"a job's timeout begins when it joins its batch: make it longer than the batch's wait "
            f"of {batch.wait_seconds:g} s"
        )


def _same(item: Any) -> object:
    return None


def _field(name: str) -> Callable[[Any], object]:
    """Of an object, or of one that came as a mapping."""
    of_object, of_mapping = operator.attrgetter(name), operator.itemgetter(name)

    def read(item: Any) -> object:
        return of_mapping(item) if isinstance(item, dict) else of_object(item)

    return read
