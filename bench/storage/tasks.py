"""The tasks of the storage benchmark, and the jobs that it submits."""

from base64 import b64encode
from hashlib import shake_128
from typing import Any

from quorate import Context, Scheduler

PAYLOAD_BYTES = 1_000

app = Scheduler(name="storage")


def text(number: int, size: int = PAYLOAD_BYTES) -> str:
    """Return a random text that only this number gives."""
    return b64encode(shake_128(b"%d" % number).digest(size * 3 // 4)).decode()


def job(number: int, queue: str = "default") -> dict[str, Any]:
    body = text(number)
    return {
        "name": "order",
        "queue": queue,
        "payload": {"number": number, "body": body},
        "unique_key": f"order-{shake_128(b'key %d' % number).hexdigest(16)}",
        "keys": {"customer": f"c{number % 5_000}"},
        "metadata": {"order": str(number), "customer": f"c{number % 5_000}"},
        "max_retries": 3,
        "retry": {"strategy": "fixed", "base_seconds": 0.01},
    }


@app.task()
async def order(ctx: Context, number: int, body: str) -> int:
    ctx.log(f"handling order {number}")
    if body != text(number):
        raise ValueError(f"the payload of order {number} has changed")
    return number


@app.task()
async def payment(event: str, body: str) -> None:
    if body != text(int(event.partition(":")[2]), 2 * PAYLOAD_BYTES):
        raise ValueError(f"the body of {event} has changed")


@app.task()
async def save_steps(ctx: Context, steps: int, size: int, rests: bool = True) -> None:
    for number in range(steps):
        await ctx.run(("text", number), _text_step, number, size)
    if rests:
        await ctx.sleep("rest", "1h")


async def _text_step(number: int, size: int) -> str:
    return text(number, size)
