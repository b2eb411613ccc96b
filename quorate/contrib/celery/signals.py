"""Celery's signals. Receivers are held by weak references unless they are connected with
`weak=False`. They get `signal`, `sender` and the signal's details as keyword arguments."""

from __future__ import annotations

import inspect
import logging
import weakref
from collections.abc import Callable
from typing import Any

from .exceptions import ImproperlyConfigured

logger = logging.getLogger("quorate.celery")
Receiver = Callable[..., Any]
Row = tuple[Any, Any, Callable[[], Receiver | None]]  # dispatch_uid, sender filter, reference


class Signal:
    """An event that receivers can connect to."""

    def __init__(self, name: str = "", providing_args: Any = None) -> None:
        self.name = name
        self._receivers: list[Row] = []

    def __repr__(self) -> str:
        return f"<Signal: {self.name}>"

    @property
    def receivers(self) -> list[Receiver]:
        return [found for _, _, reference in self._receivers if (found := reference()) is not None]

    def connect(
        self,
        receiver: Any = None,
        *,
        sender: Any = None,
        weak: bool = True,
        dispatch_uid: Any = None,
        **more: Any,
    ) -> Any:
        """Connects a receiver. Also works as a decorator, with or without parentheses."""
        if more:
            raise TypeError(
                f"the signal's method {self.name}.connect does not support the argument "
                f"{', '.join(more)}"
            )
        if receiver is None:
            return lambda function: self.connect(
                function, sender=sender, weak=weak, dispatch_uid=dispatch_uid
            )
        if not any(_matches_row(row, receiver, sender, dispatch_uid) for row in self._receivers):
            self._receivers.append((dispatch_uid, sender, _make_reference(receiver, weak)))
        return receiver

    def disconnect(
        self, receiver: Any = None, sender: Any = None, dispatch_uid: Any = None
    ) -> bool:
        """Disconnects a receiver, and returns whether it was connected."""
        before = self._receivers
        self._receivers = [
            row for row in before if not _matches_row(row, receiver, sender, dispatch_uid)
        ]
        return len(self._receivers) < len(before)

    def send(self, sender: Any, **details: Any) -> list[tuple[Receiver, Any]]:
        """Calls each receiver. An exception is logged, and returned as that receiver's response."""
        responses: list[tuple[Receiver, Any]] = []
        for _, sender_filter, reference in [*self._receivers]:
            receiver = reference()
            if receiver is None or not _matches_sender(sender_filter, sender):
                continue
            try:
                response = receiver(signal=self, sender=sender, **details)
            except Exception as error:
                logger.exception("the receiver %r of the signal %s failed", receiver, self.name)
                response = error
            responses.append((receiver, response))
        return responses


def _matches_sender(sender_filter: Any, sender: Any) -> bool:
    """Returns whether a sender matches a receiver's filter. A task also matches its name."""
    if sender_filter is None or sender_filter == sender:
        return True
    name = getattr(sender, "name", None)
    return name is not None and name == (getattr(sender_filter, "name", None) or sender_filter)


def _matches_row(row: Row, receiver: Any, sender: Any, uid: Any) -> bool:
    row_uid, row_sender, reference = row
    return bool(row_sender == sender and (row_uid == uid if uid else reference() == receiver))


def _make_reference(receiver: Receiver, weak: bool) -> Callable[[], Receiver | None]:
    if not weak:
        return lambda: receiver
    if inspect.ismethod(receiver):
        return weakref.WeakMethod(receiver)
    return weakref.ref(receiver)


class _UnsupportedSignal(Signal):
    """A signal that is never sent. Connecting to it raises an error with the alternative."""

    def __init__(self, name: str, alternative: str) -> None:
        super().__init__(name)
        self._alternative = alternative

    def connect(self, *args: Any, **more: Any) -> Any:
        raise ImproperlyConfigured(f"the signal {self.name} is not supported: {self._alternative}")


before_task_publish = Signal("before_task_publish")
after_task_publish = Signal("after_task_publish")
task_received = Signal("task_received")
task_prerun = Signal("task_prerun")
task_postrun = Signal("task_postrun")
task_success = Signal("task_success")
task_retry = Signal("task_retry")
task_failure = Signal("task_failure")
task_revoked = Signal("task_revoked")
worker_init = Signal("worker_init")
worker_ready = Signal("worker_ready")
worker_shutdown = Signal("worker_shutdown")
worker_process_init = Signal("worker_process_init")
worker_process_shutdown = Signal("worker_process_shutdown")
celeryd_init = Signal("celeryd_init")
celeryd_after_setup = Signal("celeryd_after_setup")
beat_init = Signal("beat_init")
setup_logging = Signal("setup_logging")
after_setup_logger = Signal("after_setup_logger")
after_setup_task_logger = Signal("after_setup_task_logger")

_EVENTS_ADVICE = "use the job's events (GET /v1/jobs/{id}/events) or the cluster's metrics"
task_rejected = _UnsupportedSignal("task_rejected", _EVENTS_ADVICE)
task_unknown = _UnsupportedSignal(
    "task_unknown", "such jobs fail with `unknown_task`, for which you can set an alert"
)
task_internal_error = _UnsupportedSignal("task_internal_error", "use task_failure")
worker_shutting_down = _UnsupportedSignal("worker_shutting_down", "use worker_shutdown")
worker_before_create_process = _UnsupportedSignal(
    "worker_before_create_process", "use worker_process_init, in the new process"
)
beat_embedded_init = _UnsupportedSignal("beat_embedded_init", "use beat_init")
heartbeat_sent = _UnsupportedSignal(
    "heartbeat_sent", "`quorate workers list` shows the connected workers"
)
eventlet_pool_started = _UnsupportedSignal("eventlet_pool_started", "use worker_process_init")
