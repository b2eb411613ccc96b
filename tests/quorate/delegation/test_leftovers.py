"""Tests that orphaned work in an engine is removed, and that all other work is left alone."""

import asyncio
from collections.abc import Iterable
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from quorate.application.context import GetContext
from quorate.contrib.engines import orphan_cleanup as leftovers
from quorate.contrib.engines.executors.base import EngineExecutor
from quorate.contrib.engines.external_run_tracking import Name, StartRecord, job_identity_hash
from quorate.errors import NotFound
from quorate.executors import Tools

CREATED_AT = datetime(2026, 12, 22, 10, tzinfo=UTC)


def name_of(job: int, life: int = 1, created_at: datetime = CREATED_AT) -> str:
    return Name.make(job, job_identity_hash(job, created_at), life).text


LATEST, REPEATED = name_of(2, 2), name_of(2, 2)
OURS = {
    "finished": name_of(1),
    "an earlier run": name_of(2),
    "of a step that people had repeated": REPEATED,
}
STRANGER = name_of(1, created_at=datetime(2025, 1, 1, tzinfo=UTC))
OTHERS = [LATEST, STRANGER, name_of(3), name_of(4), "postgres"]


class Cluster:
    """A fake cluster with three jobs. Job 1 has completed, job 2 is in its second run, and job 4 is
    cancelled but still stopping."""

    def __init__(self, *_: Any, **options: Any) -> None: ...

    async def request(self, method: str, path: str, body: bytes = b"") -> Any:
        status = {"1": "completed", "2": "running", "4": "cancelled"}
        asked = msgspec.json.decode(body)["ids"] if body else ()
        answers: dict[str, Any] = {
            "/v1/jobs/status": {"items": [{"id": i, "status": status.get(i)} for i in asked]},
            "/v1/jobs/1/steps": {"items": [], "created_at": CREATED_AT},
            "/v1/jobs/4/steps": {"items": [], "created_at": CREATED_AT, "is_stopping": True},
            "/v1/jobs/2/steps": {
                "created_at": CREATED_AT,
                "items": [
                    {"name": ["run", 1], "result": StartRecord(OURS["an earlier run"], "")},
                    {"name": ["run", 1, "end"], "result": {}},
                    {"name": ["run", 2], "result": StartRecord(LATEST, "")},
                ],
            },
        }
        if path not in answers:
            raise NotFound("unknown")
        return SimpleNamespace(body=msgspec.json.encode(answers[path]))

    async def close(self) -> None: ...


class Engine(EngineExecutor):
    cleans_up_orphans = True

    def __init__(self) -> None:
        super().__init__(Tools(1))
        self.names = [*OURS.values(), *OTHERS]
        self.looks = 0
        self.looked_often = asyncio.Event()

    async def start(self, payload: bytes, get_context: GetContext) -> None: ...

    async def left(self) -> Iterable[str]:
        self.looks += 1
        if self.looks == 2:
            assert OURS["finished"] not in self.names
        if self.looks <= 2 * leftovers.ALL_EVERY:
            assert OURS["an earlier run"] in self.names, "its worker may still be ending it"
        else:
            self.looked_often.set()
        return [*self.names]

    async def discard(self, name: str) -> None:
        self.names.remove(name)


async def test_only_what_is_known_to_be_over_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "EVERY_SECONDS", 0)
    engine = Engine()
    looking = asyncio.create_task(leftovers.end_leftovers([engine], Cluster))
    await engine.looked_often.wait()
    looking.cancel()
    await asyncio.wait((looking,))
    assert engine.names == OTHERS
