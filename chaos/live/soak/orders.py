"""Keeps a steady population of durable functions, and checks their side effects from outside.

Each function is an order of programs/soak_tasks.py. The order's number decides its course.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from random import Random
from typing import NamedTuple

from chaos.live.clients.request import Asker

SLEEP_S = (65.0, 75.0)  # A function is suspended after a minute.
EVENT_AFTER_S = (1.0, 150.0)  # before the wait begins, during it, or after its suspension
CANCEL_AFTER_S = (40.0, 150.0)  # No fault delays the charge for that long.
EVENT_TTL_S = 300
PATIENCE_S = 150.0  # shorter than the life of an idempotency key
UNSAVED_S = 2.0  # A step that ran this long before its worker was lost may be unsaved.
QUEUES = ("default", "shop")
GROUP = 10  # In each group of orders, the first two share a lock, and the last two are cancelled.
SHIPPED = ("charge pack ship",)
REFUNDED = ("charge refund", "charge pack refund")

type Period = tuple[float, float]  # by the monotonic clock


class Effect(NamedTuple):
    name: str
    at_s: float


def is_cancelled(number: int) -> bool:
    return number % GROUP >= GROUP - 2


def lock_owner(number: int) -> int:
    """Returns the order after which this order's lock is named."""
    return number - 1 if number % GROUP == 1 else number


class Orders:
    def __init__(self, asker: Asker, seed: int) -> None:
        self._asker = asker
        self._seed = seed
        self.count = 0

    async def place(self, per_second: float, seconds: float) -> None:
        """Places orders for `seconds`, and returns when each has got its event or cancellation."""
        async with asyncio.TaskGroup() as group:
            for number in range(int(per_second * seconds)):
                group.create_task(self._place(number))
                self.count += 1
                await asyncio.sleep(1 / per_second)

    async def _place(self, number: int) -> None:
        rng = Random(f"orders/{self._seed}/{number}")
        queue = rng.choice(QUEUES)
        job = {
            "name": f"{queue}_order",
            "queue": queue,
            "payload": {"number": number, "sleep_s": rng.uniform(*SLEEP_S)},
            "locks": [f"account:{lock_owner(number)}"],
        }

        async def post(path: str, body: object, allowed_status: int = 0) -> dict[str, str]:
            key = f"order {number} {path}"
            answer = await self._asker.insist(rng, "POST", path, body, key, PATIENCE_S)
            if answer is None or (answer.code and answer.status != allowed_status):
                raise RuntimeError(f"order {number}: POST {path} got {answer or 'no response'}")
            return dict(answer.body)

        job_id = (await post("/v1/jobs", job))["job_id"]
        if is_cancelled(number):
            await asyncio.sleep(rng.uniform(*CANCEL_AFTER_S))
            # A repeated request may find that the job has ended.
            await post(f"/v1/jobs/{job_id}/cancel", {}, allowed_status=409)
        else:
            await asyncio.sleep(rng.uniform(*EVENT_AFTER_S))
            await post(f"/v1/events/collected:{number}", {"ttl_seconds": EVENT_TTL_S})


def faults(count: int, lines: Iterable[str], worker_losses: Sequence[Period]) -> list[str]:
    """Describes each of `count` orders whose side effects are wrong. An effect may repeat only if
    a worker was lost when it ran."""
    effects: dict[int, list[Effect]] = defaultdict(list)
    for number, name, at_s in map(str.split, lines):
        earlier = effects[int(number)]
        if earlier and earlier[-1].name == name and _may_repeat(earlier[-1], worker_losses):
            earlier.pop()
        earlier.append(Effect(name, float(at_s)))
    found = []
    held: dict[int, list[Period]] = defaultdict(list)
    for order in range(count):
        right = REFUNDED if is_cancelled(order) else SHIPPED
        names = " ".join(effect.name for effect in effects[order])
        if names in right:
            held[lock_owner(order)].append((effects[order][0].at_s, effects[order][1].at_s))
        else:
            found.append(f"order {order} had the side effects [{names}] instead of [{right[0]}]")
    for owner, periods in held.items():
        if any(second[0] < first[1] for first, second in pairwise(sorted(periods))):
            found.append(f"two orders held the lock account:{owner} at the same time")
    return found


def _may_repeat(effect: Effect, worker_losses: Sequence[Period]) -> bool:
    return any(from_s - UNSAVED_S <= effect.at_s <= until_s for from_s, until_s in worker_losses)
