"""Celery with Redis as broker and result backend. As by default, it acknowledges early."""

from __future__ import annotations

import kit
import redis
from celery import Celery

app = Celery("celery_peer", broker=kit.URL, backend=kit.URL)
app.conf.update(broker_connection_retry_on_startup=True, worker_prefetch_multiplier=100)
TASKS = {name: app.task(name=name)(kit.function(name)) for name in kit.TASKS}

if __name__ == "__main__":
    server = redis.Redis.from_url(kit.URL)
    kit.produce(
        lambda name, arguments: TASKS[name].delay(*arguments),
        lambda: server.llen("celery") + server.hlen("unacked"),
        lambda handle: handle.get(timeout=kit.RESULT_S),
    )
