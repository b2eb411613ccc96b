"""Determines the queue and the priority of a task's job."""

from __future__ import annotations

import os
import re
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator, Mapping
from fnmatch import translate
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .exceptions import ImproperlyConfigured

if TYPE_CHECKING:
    from .app import Celery

Route = Mapping[str, Any]
REDIS_STEPS = (0, 3, 6, 9)
STEPS_AFTER_DEFAULT = 6  # job priorities from 5 to 10


def route_of(app: Celery, name: str, args: Any, kwargs: Any, options: Mapping[str, Any]) -> Route:
    """Returns the first matching route of `task_routes`. Raises ImproperlyConfigured."""
    for router in _routers(app.conf.task_routes):
        route = router(name, args, kwargs, options, app.tasks.get(name))
        if route:
            return _validate_route({"queue": route} if isinstance(route, str) else route, name)
    return {}


def _validate_route(route: Route, name: str) -> Route:
    if "queue" not in route and (route.keys() & {"exchange", "routing_key"}):
        raise ImproperlyConfigured(
            f"task_routes names an exchange or a routing key for {name}, but only queues "
            "are supported. Write {'queue': 'mail'}"
        )
    return route


def _routers(routes: Any) -> Iterator[Callable[..., Any]]:
    if not routes:
        return
    if isinstance(routes, (Mapping, str)) or callable(routes):
        routes = (routes,)
    for router in routes:
        if isinstance(router, str):
            module, _, function = router.replace(":", ".").rpartition(".")
            router = getattr(import_module(module), function)  # noqa: PLW2901
        if callable(router):
            yield _function_router(router)
        else:
            pairs = router.items() if isinstance(router, Mapping) else router
            yield _pattern_router(pairs)


def _function_router(router: Callable[..., Any]) -> Callable[..., Any]:
    def call(name: str, args: Any, kwargs: Any, options: Any, task: Any) -> Any:
        return router(name, args, kwargs, dict(options), task=task)

    return call


def _pattern_router(pairs: Iterable[tuple[Any, Any]]) -> Callable[..., Any]:
    """As in Celery, a task's exact name takes precedence over all patterns."""
    routes = dict(pairs)
    table = [(_pattern(key), route) for key, route in routes.items()]

    def route_for(name: str, *more: Any) -> Any:
        if name in routes:
            return routes[name]
        return next((route for pattern, route in table if pattern.match(name)), None)

    return route_for


def _pattern(key: Any) -> re.Pattern[str]:
    """Compiles a task name or a glob such as `mail.*`. A compiled pattern is kept."""
    return key if isinstance(key, re.Pattern) else re.compile(translate(key))


def queue_name(queue: Any) -> str | None:
    """Returns the name of a queue that is given as a string or as a kombu `Queue`."""
    return None if queue is None else str(getattr(queue, "name", queue))


def priority_of(app: Celery, priority: int | None) -> int | None:
    """Returns the job's priority: 1 is the most urgent, 10 the least, and None stands for 5.

    Celery leaves the order to the broker. With Redis, 0 is the most urgent, and priorities between
    two `priority_steps` are equal. With RabbitMQ, 0 is the least urgent. With both, a task without
    a priority has 0. Raises ImproperlyConfigured if `broker_url` does not say which order applies.
    """
    if priority is not None and (not isinstance(priority, int) or not 0 <= priority <= 255):
        raise ValueError(f"a priority is an integer from 0 to 255, not {priority!r}")
    conf = app.conf
    steps = (conf.broker_transport_options or {}).get("priority_steps") or REDIS_STEPS
    max_priority = conf.task_queue_max_priority
    if priority is None and len(steps) <= STEPS_AFTER_DEFAULT and not max_priority:
        return None
    broker = str(os.environ.get("CELERY_BROKER_URL") or conf.broker_url or "")
    if priority and not broker:
        raise ImproperlyConfigured(
            f"priority={priority} is ambiguous without broker_url, because Redis and RabbitMQ "
            "order priorities in opposite ways. Set broker_url to 'redis://' (0 runs first) or "
            "'amqp://' (0 runs last). Quorate does not connect to it"
        )
    priority = priority or 0
    if broker.startswith(("redis", "sentinel", "valkey")):
        step = max(bisect(steps, min(priority, 9)) - 1, 0)
        if len(steps) <= len(REDIS_STEPS):
            return (5, 7, 8, 10)[step]
        return step + (5 if len(steps) <= STEPS_AFTER_DEFAULT else 1)
    if max_priority:
        return 10 - min(priority, max_priority, 9)
    return 5 - min((priority + 2) // 3, 4)
