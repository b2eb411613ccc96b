"""Finds the lines of user code that the test kit names in its failure messages."""

import asyncio
import inspect
import random
import sys
import sysconfig
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from ..application.context import CURRENT
from ..application.durable.calls_from_sync_functions import waiting_thread
from ..application.durable.step_threads import STEP

PACKAGE = str(Path(__file__).parents[1])
LIBRARIES = tuple({sysconfig.get_paths()[name] for name in ("stdlib", "purelib", "platlib")})
LIBRARIES += tuple(path for path in sys.path if path.endswith("-packages"))
ORIGIN_FRAMES = 12
COROUTINE = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
MAKERS = ("random.py", "uuid.py", "secrets.py")


@cache
def is_of_user(file: str) -> bool:
    return not file.startswith((PACKAGE, *LIBRARIES, "<"))


@cache
def place_of(file: str, line: int, function: str) -> str:
    return f"{Path(file).name}:{line} in {function}"


@contextmanager
def track_coroutine_origins() -> Iterator[None]:
    """Makes coroutines record where they were created, including those that `asyncio.gather`
    runs."""
    previous_depth = sys.get_coroutine_origin_tracking_depth()
    sys.set_coroutine_origin_tracking_depth(max(previous_depth, ORIGIN_FRAMES))
    try:
        yield
    finally:
        sys.set_coroutine_origin_tracking_depth(previous_depth)


def user_code_location() -> str:
    """Returns the line of user code that awaits the current call, or an empty string."""
    thread_id = waiting_thread()
    frame = sys._current_frames().get(thread_id) if thread_id else sys._getframe()
    while frame is not None:
        code = frame.f_code
        if is_of_user(code.co_filename) and (thread_id or code.co_flags & COROUTINE):
            return place_of(code.co_filename, frame.f_lineno, code.co_name)
        frame = frame.f_back
    task = asyncio.current_task() if asyncio._get_running_loop() is not None else None
    origin = None if task is None else getattr(task.get_coro(), "cr_origin", None)
    return next(
        (place_of(*origin_frame) for origin_frame in origin or () if is_of_user(origin_frame[0])),
        "",
    )


def awaiting_location(coroutine: Any) -> str:
    """Returns the innermost line of user code at which a coroutine waits, or an empty string."""
    place = ""
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None)
        if frame is not None and is_of_user(frame.f_code.co_filename):
            place = place_of(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name)
        coroutine = getattr(coroutine, "cr_await", None)
    return place


def record_unkeyed_submit(name: str) -> None:
    """Records that a job without a key was submitted between steps, which every replay would
    repeat."""
    get_context = CURRENT.get(None)
    recorder = None if get_context is None else getattr(get_context(), "recorder", None)
    if recorder is not None and STEP.get() is None:
        recorder.submitted.append(f"{user_code_location()} submits {name!r}")


class NondeterminismDetector:
    """Finds calls between steps that read the clock or draw random numbers."""

    def __init__(self) -> None:
        self.found: dict[str, str] = {}  # The name of the called function, by source line.

    @contextmanager
    def watch(self) -> Iterator[None]:
        previous_profiler = sys.getprofile()
        sys.setprofile(self._on_call)
        threading.setprofile(self._on_call)  # Synchronous functions run in a thread.
        try:
            yield
        finally:
            sys.setprofile(previous_profiler)
            threading.setprofile(None)

    def _on_call(self, frame: FrameType, event: str, function: Any) -> None:
        caller: FrameType | None = None
        if event == "c_call" and _is_nondeterministic_builtin(function):
            caller, name = frame, function.__qualname__
        elif event == "call" and _is_random_function(frame.f_code):
            caller, name = frame.f_back, frame.f_code.co_name
        if caller is None or not is_of_user(caller.f_code.co_filename):
            return
        if CURRENT.get(None) is not None and STEP.get() is None:
            code = caller.f_code
            place = place_of(code.co_filename, caller.f_lineno, code.co_name)
            self.found.setdefault(place, name)


def _is_random_function(code: CodeType) -> bool:
    return code.co_filename.endswith(MAKERS) and not code.co_name.startswith("_")


def _is_nondeterministic_builtin(function: Any) -> bool:
    owner = getattr(function, "__self__", None)
    if isinstance(owner, type):
        return issubclass(owner, date) and function.__name__ in ("now", "utcnow", "today")
    module = getattr(owner, "__name__", "")
    is_clock = module == "time" and function.__name__ != "sleep"
    return is_clock or isinstance(owner, random.Random) or function.__name__ == "urandom"
