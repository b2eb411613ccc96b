"""RQ on Redis with SimpleWorker, which does not fork for each job."""

from __future__ import annotations

import asyncio

import kit
import redis
from rq import Queue

globals().update({name: kit.function(name) for name in kit.TASKS})  # RQ imports tasks by name.


def main() -> None:
    queue = Queue("default", connection=redis.Redis.from_url(kit.URL))

    def left() -> int:
        return queue.count + queue.started_job_registry.count

    def submit_batch(texts: list[str]) -> None:
        queue.enqueue_many([Queue.prepare_data("kit.noop", (t,), result_ttl=0) for t in texts])

    if kit.WORKLOAD == "batches":
        asyncio.run(
            kit.submit_batches(
                lambda texts: asyncio.to_thread(submit_batch, texts),
                lambda: asyncio.to_thread(left),
                lanes=2,
            )
        )
    else:
        kit.produce(
            lambda name, arguments: queue.enqueue(f"rq_peer.{name}", *arguments),
            left,
            lambda job: job.latest_result(timeout=kit.RESULT_S).return_value,
        )


if __name__ == "__main__":
    main()
