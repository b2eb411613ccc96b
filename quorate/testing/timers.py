"""What keeps a function at its worker while it waits: timers of its own, which end with it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from ..application.durable import idle


class Timer(NamedTuple):
    """`place`: where the code stands that waits under it."""

    seconds: float
    place: str


def first_timer(tasks: Iterable[asyncio.Task[Any]]) -> Timer:
    """The one that ends next; it is not always known when."""
    now = asyncio.get_running_loop().time()
    found = Timer(math.inf, "")
    for task in tasks:
        for step in idle.steps_of(task):
            if step is None:
                continue
            timers = [held for held in idle.variables_of(step) if idle.has_timer(held)]
            if timers:
                found = min(found, Timer(min(map(_when, timers)) - now, _place(step)))
    return found


def _when(held: Any) -> float:
    owner = getattr(held, "__self__", held)
    when = getattr(owner, "when", None)
    return float(when()) if callable(when) else math.inf


def _place(step: Any) -> str:
    frame = getattr(step, "cr_frame", None) or getattr(step, "ag_frame", None) or step.gi_frame
    code = frame.f_code
    return f"{Path(code.co_filename).name}:{frame.f_lineno} in {code.co_name}"
