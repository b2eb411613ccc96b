"""Dramatiq on Redis or RabbitMQ. As by default, it keeps no results, except for round trips."""

import dramatiq
import kit

ON_REDIS = kit.URL.startswith("redis:")

if ON_REDIS:
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=kit.URL)
    broker.add_middleware(Results(backend=RedisBackend(url=kit.URL)))
else:
    from dramatiq.brokers.rabbitmq import RabbitmqBroker

    class QuorumBroker(RabbitmqBroker):
        """Dramatiq has no option for the type of its queues."""

        def _build_queue_arguments(self, queue_name: str) -> dict[str, object]:
            return {**super()._build_queue_arguments(queue_name), "x-queue-type": "quorum"}

    broker = QuorumBroker(url=kit.URL.rstrip("/"), confirm_delivery=True)
    if kit.IS_FIRST:
        broker.declare_queue("default", ensure=True)
dramatiq.set_broker(broker)


def declare(name: str) -> dramatiq.Actor:
    task = kit.function(name)
    if name == kit.ROUND_TRIP and ON_REDIS:
        return dramatiq.actor(task, store_results=True)

    def without_result(*arguments: object) -> None:  # Dramatiq warns of each discarded result.
        task(*arguments)

    return dramatiq.actor(without_result, actor_name=name)


TASKS = {name: declare(name) for name in kit.TASKS}


def left() -> int:
    if not ON_REDIS:
        return sum(broker.get_queue_message_counts("default"))
    # A message stays in this hash until it is acknowledged.
    return int(broker.client.hlen("dramatiq:default.msgs"))


if __name__ == "__main__":
    kit.produce(
        lambda name, arguments: TASKS[name].send(*arguments),
        left,
        lambda message: message.get_result(block=True, timeout=kit.RESULT_S * 1000),
    )
