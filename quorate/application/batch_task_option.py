"""`Batch`, the option with which one call of a task's function processes many jobs."""

import operator
from collections.abc import Callable
from typing import Any, Literal

from ..clients.durations import Duration, to_seconds
from ..errors import TaskDefinitionError

SIZE_MAX = 10_000


class Batch:
    """Makes a task process jobs in batches: `@app.task(batch=Batch(size=100, wait=60))`.

    The function receives a list of payloads and returns a list with one result for each. An
    exception in the returned list fails only the corresponding job.

    Args:
        size: The maximum number of jobs in a batch.
        wait: The longest time for which the first job of a batch waits for more jobs.
        key: A function of the payload, or the name of a field. Only jobs with equal keys share a
            batch.
        coalesce: With "latest", the function receives only the latest payload of a batch, and all
            jobs of the batch get its result.
    """

    __slots__ = ("coalesce", "key_of", "size", "wait_seconds")

    def __init__(
        self,
        size: int = 100,
        wait: Duration = 1,
        key: str | Callable[[Any], object] | None = None,
        coalesce: Literal["latest"] | None = None,
    ) -> None:
        if not 1 <= size <= SIZE_MAX:
            raise TaskDefinitionError(
                f"the size of a batch must be 1 to {SIZE_MAX} jobs, not {size}"
            )
        if coalesce not in (None, "latest"):
            raise TaskDefinitionError(f"coalesce must be 'latest' or left out, not {coalesce!r}")
        self.size = size
        self.wait_seconds = to_seconds(wait)
        self.key_of = _field_getter(key) if isinstance(key, str) else key or _constant_key
        self.coalesce = coalesce


def check_batch(batch: Any, kind: str | None, timeout: Duration) -> None:
    """Validates the `batch` option of a task. Raises TaskDefinitionError."""
    if not isinstance(batch, Batch):
        raise TaskDefinitionError(f"write batch=Batch(size=100), not batch={batch!r}")
    if kind not in (None, "async", "thread"):
        raise TaskDefinitionError(
            f"a batch runs as async or in a thread, so it cannot have kind={kind!r}: remove `kind`"
        )
    try:
        timeout_seconds = to_seconds(timeout)
    except ValueError:
        return  # `check_task` reports an invalid timeout.
    if timeout_seconds <= batch.wait_seconds:
        raise TaskDefinitionError(
            f"a job's timeout begins when it joins its batch: make it longer than the batch's wait "
            f"of {batch.wait_seconds:g} s"
        )


def _constant_key(item: Any) -> object:
    return None


def _field_getter(name: str) -> Callable[[Any], object]:
    """Returns a function that reads this field from an object or a dict."""
    of_object, of_mapping = operator.attrgetter(name), operator.itemgetter(name)

    def read(item: Any) -> object:
        return of_mapping(item) if isinstance(item, dict) else of_object(item)

    return read
