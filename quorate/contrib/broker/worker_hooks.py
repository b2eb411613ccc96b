"""Connects the transport to Celery's worker through signals. Other brokers are not affected."""

import logging
from typing import Any
from weakref import WeakSet

from celery import signals

from .cluster import Cluster
lazy from .deliveries import Delivery

DRIVER = "quorate"
DEFAULT_STRATEGY = "celery.worker.strategy:default"

DELIVERIES: dict[str, Delivery] = {}  # The messages whose jobs have not ended, by delivery tag.
EVENT_EXCHANGES = {"celeryev"}  # The default, and those of the workers in this process.
_controllers: WeakSet[Any] = WeakSet()


def worker_of(channel: Any) -> Any:
    """Returns the `Consumer` of the Celery worker whose tasks arrive on this channel, or None."""
    for controller in [*_controllers]:
        worker = getattr(controller, "consumer", None)
        if getattr(getattr(worker, "task_consumer", None), "channel", None) is channel:
            return worker
    return None


def _is_true_of_this_transport(record: logging.LogRecord) -> bool:
    """Drops Celery's warning that it ignores `worker_disable_prefetch`, which `JobConsumer`
    implements."""
    return f"transport: {DRIVER}. Ignoring disable_prefetch" not in str(record.msg)


def _on_worker_init(sender: Any, **_: Any) -> None:
    from celery.worker.consumer import Gossip, Mingle

    from . import restricted_keys, scheduled_tasks  # noqa: F401 (they extend the worker)

    _controllers.add(sender)
    EVENT_EXCHANGES.add(sender.app.conf.event_exchange)
    Cluster.outlast_outages()
    logging.getLogger("celery.worker.consumer.tasks").addFilter(_is_true_of_this_transport)
    for step in (Gossip, Mingle):
        step.compatible_transports = {*step.compatible_transports, DRIVER}


def _on_task_received(request: Any, **_: Any) -> None:
    delivery = DELIVERIES.get(request.message.delivery_tag)
    # Another strategy may never call the request's methods. Its acknowledgement ends the job.
    if delivery is not None and request.task.Strategy == DEFAULT_STRATEGY:
        delivery.watch(request)


def _on_task_revoked(request: Any, expired: bool = False, **_: Any) -> None:
    properties = getattr(request, "properties", None) or {}
    if (delivery := DELIVERIES.get(properties.get("delivery_tag", ""))) is not None:
        delivery.cancel("the task expired" if expired else "the task was revoked")


signals.worker_init.connect(_on_worker_init)
signals.task_received.connect(_on_task_received)
signals.task_revoked.connect(_on_task_revoked)
