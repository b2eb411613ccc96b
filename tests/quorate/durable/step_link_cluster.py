"""A stand-in for the cluster that saves the steps of durable functions."""

import asyncio
import json
from collections.abc import Callable
from itertools import count
from types import SimpleNamespace
from typing import Any

import msgspec

from quorate.clients.connection.credentials import Credentials
from quorate.errors import (
    QuorateError,
)
from quorate.worker.durable_step_frames import StepOutbox
from quorate.worker.step_store import StepLink

Moves = list[dict[str, Any]]


class Cluster:
    """A fake cluster that answers with the next of `outcomes`, and then always with success."""

    def __init__(self, *outcomes: QuorateError | Callable[[Moves], list[str]]) -> None:
        self.outcomes = [*outcomes]
        self.heard: list[list[tuple[str, int, str]]] = []
        self.link = StepLink(["http://127.0.0.1:1"], Credentials(None))
        self.link._transport = self  # type: ignore[assignment]

    async def request(self, method: str, path: str, body: bytes = b"", params: Any = None) -> Any:
        if method == "GET":
            if self.outcomes and isinstance(self.outcomes[0], QuorateError):
                raise self.outcomes.pop(0)
            return SimpleNamespace(body=b'{"items": []}')
        moves = json.loads(body)["moves"]
        self.heard.append([(move["job_id"], move["number"], move["name"]) for move in moves])
        await asyncio.sleep(0.01)
        outcome = self.outcomes.pop(0) if self.outcomes else lambda moves: [""] * len(moves)
        if isinstance(outcome, QuorateError):
            raise outcome
        answers = [{"code": code} for code in outcome(moves)]
        return SimpleNamespace(body=json.dumps({"moves": answers}).encode())


class Stream(Cluster):
    """A cluster with an open stream."""

    def __init__(self) -> None:
        super().__init__()
        self.outbox = StepOutbox(asyncio.Event())
        self.link = StepLink(["http://127.0.0.1:1"], Credentials(None), self.outbox)
        self.link._transport = self  # type: ignore[assignment]
        self.outbox.is_connected = True
        self._numbers = count(1)

    def frames(self) -> list[list[tuple[int, int, str]]]:
        """Returns the job id, move number and step name of each item in each pending frame."""
        sent: list[Any] = []
        for frame in self.outbox.frames(lambda: next(self._numbers)):
            kind, _, items = msgspec.msgpack.decode(frame)
            assert kind == "steps"
            sent.append([(item[0], item[2], json.loads(item[3])) for item in items])
        return sent
