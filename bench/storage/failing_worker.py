"""A worker that fails every job of the queue `failing` with a traceback of 4 KB.

It speaks the stream protocol directly, because a Python worker would spend most of the benchmark's
time on formatting tracebacks.
"""

from collections.abc import Callable

import aiohttp
from msgspec import msgpack

from quorate.wire.frames.from_worker import CHECKPOINTS_AT_ONCE

from .tasks import text

SLOTS = 200
FRAMES = "\n".join(
    f'  File "/app/site-packages/http/{text(n, 8)}.py", line {n * 37}, in request\n'
    f"    response = self.{text(-n, 8)}(method, url, timeout=timeout)"
    for n in range(40)
)[:4_000]


def _failure(job_id: int, attempt: int, *_: object) -> tuple[object, ...]:
    message = f"job {job_id} was refused in attempt {attempt}"
    return job_id, attempt, "ConnectionError", message, True, f"{FRAMES}\n{message}"


def short_failure(job_id: int, attempt: int, *_: object) -> tuple[object, ...]:
    message = f"job {job_id} was refused in attempt {attempt}"
    return job_id, attempt, "ConnectionError", message, True, f"{FRAMES[:200]}\n{message}"


async def fail_jobs(leader_url: str, attempts: int) -> None:
    """Fail this many attempts, and return when the leader has acknowledged them."""
    await report_jobs(leader_url, attempts, "failed", _failure)


async def _save(socket: aiohttp.ClientWebSocketResponse, checkpoints: list[object]) -> None:
    for start in range(0, len(checkpoints), CHECKPOINTS_AT_ONCE):
        items = checkpoints[start : start + CHECKPOINTS_AT_ONCE]
        await socket.send_bytes(msgpack.encode(("checkpoint", items)))


async def report_jobs(
    leader_url: str,
    attempts: int,
    frame_name: str,
    report: Callable[..., object],
    checkpoint: bytes = b"",
) -> None:
    """Answer this many attempts with frames of this name. `report` gets the fields of a job.
    Each attempt first saves `checkpoint`, unless that is empty."""
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(
            f"{leader_url}/v1/workers/stream", protocols=["quorate.msgpack.v1"]
        ) as socket,
    ):
        for frame in (
            (
                "register",
                {
                    "slots": SLOTS,
                    "queues": ["failing"],
                    "tasks": ["order"],
                    "speaks": ["all_reports"],
                },
            ),
            ("credit", SLOTS),
        ):
            await socket.send_bytes(msgpack.encode(frame))
        sent = 0
        async for message in socket:
            match msgpack.decode(message.data):
                case ["jobs", jobs, *_]:
                    sent, attempts = sent + 1, attempts - len(jobs)
                    if checkpoint:
                        await _save(socket, [(*job[:2], checkpoint) for job in jobs])
                    reports = [report(*job) for job in jobs]
                    await socket.send_bytes(msgpack.encode((frame_name, sent, reports, len(jobs))))
                case ["ack", number, *_] if number == sent and attempts <= 0:
                    return
    raise ConnectionError(f"the leader closed the stream with {attempts} attempts left")
