"""Describes a beat entry in terms on which all processes with the same configuration agree."""

from __future__ import annotations

import hashlib
import json
from typing import Any

from celery.app.routes import MapRoute


def destination_of(app: Any, entry: Any) -> str:
    """Returns the queue, exchange and routing key that the configuration gives an entry. Router
    functions are not called, because they may choose another queue for each message."""
    tables = (each for each in app.amqp.routes if isinstance(each, MapRoute))
    route: dict[str, Any] = next(filter(None, (table(entry.task) for table in tables)), {})
    task = app.tasks.get(entry.task)

    def option(name: str) -> str:
        value = entry.options.get(name) or getattr(task, name, None) or route.get(name) or ""
        return str(getattr(value, "name", value))

    queue = option("queue") or app.conf.task_default_queue
    return f"{queue}|{option('exchange')}|{option('routing_key')}"


def digest_of_arguments(entry: Any) -> str:
    """Of a value that is not JSON, such as a `BeatLazyFunc`, only the type counts."""
    arguments = [entry.args or (), entry.kwargs or {}]
    text = json.dumps(arguments, skipkeys=True, default=lambda value: type(value).__name__)
    return hashlib.sha256(text.encode()).hexdigest()[:16]
