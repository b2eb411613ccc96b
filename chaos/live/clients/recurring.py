"""Schedules that fire constantly, with different catch-up and overlap policies."""

from random import Random
from typing import Any

from chaos.live.clients.request import Asker

PATIENCE_S = 20.0
SCHEDULES: dict[str, dict[str, Any]] = {
    "cron-all": {"schedule": "* * * * * *", "overlap": "allow_all", "catchup": "all"},
    "every-skip": {"every_seconds": 1.0, "overlap": "skip", "catchup": "one"},
    "cron-none": {"schedule": "*/2 * * * * *", "overlap": "buffer_one", "catchup": "skip"},
}
STEPS_MS = {"cron-all": 1000, "every-skip": 1000, "cron-none": 2000}


async def make(asker: Asker) -> None:
    for name, plan in SCHEDULES.items():
        body = {"id": name, "name": "work", "max_retries": 50, **plan}
        await _ask(asker, "/v1/schedules", body, name)


async def pause(asker: Asker) -> None:
    """Pauses all schedules, so that no further occurrences become due."""
    for name in SCHEDULES:
        path = f"/v1/schedules/{name}/pause"
        await _ask(asker, path, {"note": "the run is over"}, f"pause {name}")


async def _ask(asker: Asker, path: str, body: object, key: str) -> None:
    answer = await asker.insist(Random(key), "POST", path, body, key, PATIENCE_S)
    assert answer is not None and not answer.code, answer
