"""Submits a steady stream of jobs from many clients, and records when each is acknowledged.

Each client submits at a fixed interval, and the clients are evenly staggered. A client skips its
ticks while it waits for a response, so that no burst follows an outage. It retries a request at the
next node, with the same idempotency key, until a node responds.
"""

import asyncio
from random import Random

from chaos.live.clients.request import Asker, NotApplied, Unknown
from chaos.live.clients.request_log import Submission, Told, Window
from chaos.live.clients.traffic import RETRIES, monotonic_ms

CLIENTS = 25
BATCH = 5
ANSWER_S = 0.5
PAUSE_S = 0.01


class Load:
    def __init__(
        self,
        asker: Asker,
        rate: float,
        batch: int = BATCH,
        *,
        is_counted: bool = False,
        answer_s: float = ANSWER_S,
    ) -> None:
        """`rate` is the jobs per second of all clients together. With `is_counted`, the jobs are
        no-ops and neither responses nor attempts are recorded. Lost jobs are then detected by count
        alone, which allows tens of thousands of jobs per second. A client tries the next node after
        `answer_s` without a response."""
        self._asker = asker
        self._batch = batch
        self._answer_s = answer_s
        self._is_counted = is_counted
        self._beat_s = CLIENTS * batch / rate
        self._stopped = False
        self._clients: list[asyncio.Task[None]] = []
        self.accepted_s: list[float] = []  # by the monotonic clock
        self.told = Told()
        self.acknowledged = 0  # jobs
        self.is_held_back = False  # set by the caller to pause submissions while a backlog grows
        self.repeated = 0

    def start(self) -> None:
        begun_s = asyncio.get_running_loop().time()
        self._clients = [
            asyncio.create_task(self._client(n, begun_s + n / CLIENTS * self._beat_s))
            for n in range(CLIENTS)
        ]

    async def stop(self) -> None:
        """Stops the clients, and waits until every request has its response."""
        self._stopped = True
        await asyncio.gather(*self._clients)

    def check(self) -> None:
        """Re-raises the exception of a client that has failed."""
        for client in self._clients:
            if client.done():
                client.result()

    async def _client(self, number: int, beat_s: float) -> None:
        loop, at = asyncio.get_running_loop(), number
        rng = Random(number)
        asked = 0
        while not self._stopped:
            await asyncio.sleep(beat_s - loop.time())
            if not self.is_held_back:
                asked += 1
                at = await self._submit(rng, f"a{number}.{asked}", at)
            beat_s += self._beat_s * max(1, -(-(loop.time() - beat_s) // self._beat_s))

    async def _submit(self, rng: Random, key: str, at: int) -> int:
        """Returns the number of the node that answered."""
        jobs, sent = self._jobs(key), monotonic_ms()
        urls, path = self._asker.urls, "/v1/jobs/batch"
        while True:
            try:
                answer = await self._asker.ask(
                    urls[at % len(urls)], "POST", path, jobs, key, self._answer_s
                )
            except NotApplied, Unknown:
                self.repeated += 1
                at += 1
                await asyncio.sleep(PAUSE_S * rng.uniform(0.5, 1.5))
                continue
            if answer.code:
                raise RuntimeError(f"submission {key} was refused: {answer}")
            self.accepted_s.append(asyncio.get_running_loop().time())
            ids = tuple(answer.body["ids"])
            self.acknowledged += len(ids)
            if not self._is_counted:
                window = Window(sent, answered=monotonic_ms())
                marks = tuple(str(job["payload"]) for job in jobs)
                self.told.submissions.append(Submission(window, key, marks, (ids,)))
            return at

    def _jobs(self, key: str) -> list[dict[str, object]]:
        if self._is_counted:
            return [{"name": "nothing", "payload": key, **RETRIES}] * self._batch
        return [{"name": "work", "payload": f"{key}/{n}", **RETRIES} for n in range(self._batch)]
