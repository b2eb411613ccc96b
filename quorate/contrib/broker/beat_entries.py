"""Describes where a beat entry goes and what it sends, so that processes can compare their runs."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def destination_of(app: Any, entry: Any) -> str | None:
    """Routes a run that is not sent. Returns None if that fails."""
    task = app.tasks.get(entry.task)
    options = {**(task._get_exec_options() if task else {}), **entry.options}
    try:
        route = app.amqp.router.route(options, entry.task, entry.args, entry.kwargs, task)
    except Exception:  # A router function may raise anything.
        return None
    return _describe(route)


@contextmanager
def noting_destination(app: Any, run: dict[str, Any]) -> Iterator[None]:
    """Notes in `run` where the block sends its task. Routing the task a second time would disturb
    a router function that lets queues take turns."""
    router = app.amqp.router
    original = router.route

    def route(*args: Any, **kwargs: Any) -> Any:
        options = original(*args, **kwargs)
        run.setdefault("destination", _describe(options))
        return options

    router.route = route
    try:
        yield
    finally:
        router.route = original


def _describe(route: dict[str, Any]) -> str:
    parts = (route.get(name) or "" for name in ("queue", "exchange", "routing_key"))
    return "|".join(str(getattr(part, "name", part)) for part in parts)


def digest_of_arguments(entry: Any) -> str:
    """Of a value that is not JSON, such as a `BeatLazyFunc`, only the type counts."""
    arguments = [entry.args or (), entry.kwargs or {}]
    text = json.dumps(arguments, skipkeys=True, default=lambda value: type(value).__name__)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
