"""Dramatiq on Redis. As by default, it keeps no results, except those of round trips."""

from __future__ import annotations

import dramatiq
import kit
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=kit.URL)
broker.add_middleware(Results(backend=RedisBackend(url=kit.URL)))
dramatiq.set_broker(broker)


def declare(name: str) -> dramatiq.Actor:
    task = kit.function(name)
    if name == kit.ROUND_TRIP:
        return dramatiq.actor(task, store_results=True)

    def without_result(*arguments: object) -> None:  # Dramatiq warns of each discarded result.
        task(*arguments)

    return dramatiq.actor(without_result, actor_name=name)


TASKS = {name: declare(name) for name in kit.TASKS}


def left() -> int:
    """A message stays in this hash until it is acknowledged."""
    return int(broker.client.hlen("dramatiq:default.msgs"))


if __name__ == "__main__":
    kit.produce(
        lambda name, arguments: TASKS[name].send(*arguments),
        left,
        lambda message: message.get_result(block=True, timeout=kit.RESULT_S * 1000),
    )
