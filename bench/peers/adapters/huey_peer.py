"""Huey on Redis. It takes a job off the queue before it runs the job."""

import kit
from huey import RedisHuey

huey = RedisHuey("peers", url=kit.URL)
# Notifications make `result()` prompt but cost a write per job, so only round trips use them.
notifying = RedisHuey("peers", url=kit.URL, notify_result=True)
TASKS = {
    name: (notifying if name == kit.ROUND_TRIP else huey).task()(kit.function(name))
    for name in kit.TASKS
}

if __name__ == "__main__":
    kit.produce(
        lambda name, arguments: TASKS[name](*arguments),
        huey.pending_count,
        lambda handle: handle.get(blocking=True, timeout=kit.RESULT_S),
    )
