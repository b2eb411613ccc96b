"""Lets a worker run with an API key for single queues.

Such a key cannot use records and broadcasts, which belong to a whole namespace. So the worker
leaves out the steps that need them, as if it had been started with `--without-mingle` and similar
flags.
"""

import logging
from typing import Any

from celery.backends.rpc import RPCBackend
from celery.bootsteps import StartStopStep
from celery.worker.consumer import Connection, Control, Events, Gossip, Heart, Mingle

from .backend import Backend
from .worker_hooks import DRIVER

logger = logging.getLogger("quorate.broker")


class KeyCheck(StartStopStep):
    """Runs once the worker has connected, and before it uses a broadcast."""

    requires = (Connection,)

    def start(self, consumer: Any) -> None:
        transport, backend = consumer.connection.transport, consumer.app.backend
        if transport.driver_type != DRIVER or transport.cluster.covers_namespace:
            return
        # No task may run if its result cannot be stored.
        if isinstance(backend, Backend):
            backend.cluster.require_namespace()
        elif isinstance(backend, RPCBackend):
            transport.cluster.require_namespace()
        logger.warning(
            "This worker's API key is for single queues, so the worker sends no events and gets no "
            "control commands. To use them, add a namespace to the URL, as in "
            "quorate://node1/shop, and use a key made with `--queues 'shop:*'`."
        )
        for index, step in enumerate(consumer.steps):
            if isinstance(step, Events | Mingle | Gossip | Heart | Control):
                consumer.steps[index] = None  # Celery is iterating over this list.


Events.requires = (*Events.requires, KeyCheck)
