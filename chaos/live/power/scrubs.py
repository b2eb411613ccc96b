"""Deletes a tenant during an incarnation, so that power is lost while the nodes scrub."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from random import Random
from string import ascii_lowercase
from typing import Any

from chaos.byte_search import mark, traces_of
from chaos.live.clients.request import Asker
from chaos.live.power.oplog import OperationLog
from cluster.actors.maintenance.scrubber import MARK_FILE

PATIENCE_S = 120.0
POLL_S = 0.1


class Scrub:
    """One erasure. `moments` are positions in the operation log at which its scrub advanced."""

    def __init__(self, asker: Asker, log: OperationLog, seed: str) -> None:
        self.moments: list[int] = []
        self._asker = asker
        self._log = log
        self._rng = Random(f"{seed}/scrub")
        self._tenant = "".join(self._rng.choices(ascii_lowercase, k=10))
        self._erasure = 0

    async def _ask(self, method: str, path: str, body: object = None) -> Any:
        key = f"{self._rng.random()}"
        answer = await self._asker.insist(self._rng, method, path, body, key, PATIENCE_S)
        if answer is None or answer.code:
            raise RuntimeError(f"{method} {path} has failed: {answer}")
        return answer.body

    async def erase(self) -> None:
        job = {"name": "t", "queue": f"{self._tenant}.q", "payload": mark(self._tenant, "payload")}
        job_id = (await self._ask("POST", "/v1/jobs", job))["job_id"]
        await self._ask("POST", f"/v1/jobs/{job_id}/cancel")
        await self._ask("DELETE", f"/v1/tenants/{self._tenant}")
        self._erasure = (await self._ask("GET", "/v1/cluster/scrub"))["last_erasure"]

    async def follow(self) -> None:
        """Returns when no node has anything left to do within the hour."""
        give_up_s = asyncio.get_running_loop().time() + PATIENCE_S
        previous: list[str] = []
        while asyncio.get_running_loop().time() < give_up_s:
            position = self._log.now()
            await asyncio.sleep(POLL_S)
            members = (await self._ask("GET", "/v1/cluster/scrub"))["members"]
            activities = [each["activity"] for each in members if each["clean_to"] is not None]
            if activities != previous:
                self.moments += [self._rng.randint(position, self._log.now()), self._log.now()]
            if all(each == "clean" or "hourly" in each for each in activities):
                return
            previous = activities
        raise RuntimeError(f"the scrub does not end: {previous}")

    def clean_folders(self, disks: Path) -> list[Path]:
        """Returns the data folders that claim to be clean of this erasure."""
        return [
            path.parent
            for path in disks.glob(f"*/{MARK_FILE}")
            if json.loads(path.read_bytes())["clean_to"] >= self._erasure
        ]

    def faults(self, disks: Path) -> Iterator[str]:
        for folder in self.clean_folders(disks):
            if traces := traces_of(self._tenant, folder):
                yield f"{folder.name} claims to be clean, but has erased data: {traces}"
