"""The decorator `sample`, which stands where a program has its queue's decorator.

A sample is a function whose first parameter is the path of an empty folder. Its *side effects* are
the files that it leaves in that folder and in the working directory.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

WAY = os.environ.get("SAMPLE_WAY", "direct")
QUEUE = os.environ.get("SAMPLE_QUEUE", "samples")


@dataclass(frozen=True)
class Sample:
    function: Callable[..., Any]
    # The arguments that follow the folder.
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    timeout: int = 60
    # The name of the exception with which the sample fails on RQ.
    raises: str | None = None
    # A sample is called once, and then twice more. Those two calls overlap, unless this is false.
    overlaps: bool = True
    # The ways in which the outcome is not that of RQ. For `threads` and `processes`, the value
    # quotes the migration page. For `direct`, it is the reason.
    differs: Mapping[str, str] = field(default_factory=dict)


SAMPLES: dict[str, Sample] = {}

if WAY in ("threads", "processes"):
    from quorate import Scheduler

    app = Scheduler(name=QUEUE)


def sample(**options: Any) -> Callable[[Callable[..., Any]], Any]:
    """Declares a sample. The options are the fields of `Sample`."""

    def declare(function: Callable[..., Any]) -> Any:
        name = function.__name__
        if WAY in ("threads", "processes"):
            timeout = options.get("timeout", Sample.timeout)
            function = app.task(queue=QUEUE, max_retries=0, timeout=timeout)(function)
        SAMPLES[name] = Sample(function, **options)
        return function

    return declare
