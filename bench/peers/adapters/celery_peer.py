"""Celery on Redis, RabbitMQ or Quorate. As by default, it acknowledges early.

Redis and Quorate are also the result backend. With RabbitMQ, results return as transient messages.
`PEERS_BACKEND=rpc://` gives Quorate that workload too.
"""

import os
from collections.abc import Callable

import kit
from celery import Celery

QUEUE = "default"
SCHEME = kit.URL.partition(":")[0]

app = Celery("celery_peer", broker=kit.URL, backend=kit.URL)
if SCHEME == "http":
    import quorate.broker

    app = Celery(
        "celery_peer", broker="quorate://", backend=os.environ.get("PEERS_BACKEND", "quorate://")
    )
elif SCHEME == "amqp":
    app = Celery("celery_peer", broker=kit.URL, backend="rpc://")
    app.conf.task_default_queue_type = "quorum"
    app.conf.broker_transport_options = {"confirm_publish": True}
app.conf.update(
    broker_connection_retry_on_startup=True,
    worker_prefetch_multiplier=100,
    task_default_queue=QUEUE,
)
TASKS = {name: app.task(name=name)(kit.function(name)) for name in kit.TASKS}


def counter_of_unfinished() -> Callable[[], int]:
    if SCHEME == "http":
        client = quorate.SyncClient()
        return lambda: (queue := client.queues.get(QUEUE)).ready + queue.running
    channel = app.connection().channel()
    if SCHEME == "amqp":
        return lambda: channel.queue_declare(QUEUE, passive=True).message_count
    return lambda: channel.client.llen(QUEUE) + channel.client.hlen("unacked")


if __name__ == "__main__":
    kit.produce(
        lambda name, arguments: TASKS[name].delay(*arguments),
        counter_of_unfinished(),
        lambda handle: handle.get(timeout=kit.RESULT_S),
    )
