"""A worker that sends no heartbeats, and reports results of attempts that it has already lost.

    python -m chaos.live.programs.late_worker --nodes URL,URL --slots 4 --name late1

It implements the HTTP worker protocol itself, because `quorate worker` drops stale results before
sending them. It takes `linger` jobs, holds them until the cluster has reassigned them, and then
completes them. It omits its worker id, so only the attempt number marks these results as stale. It
runs later attempts normally.
"""

import argparse
import asyncio
import signal
from contextlib import suppress
from typing import Any

import aiohttp

from chaos.live.processes import shown_key
from chaos.live.programs.tasks import WORK_S
from quorate.contrib.drill.worker_attempt_log import log_attempt_event

LATE_S = (4.0, 4.5, 5.0, 5.5)  # past the TTL, while another worker runs the next attempt
WAIT_S = 1.0
ANSWER_S = 3.0
PAUSE_S = 0.2


class Latecomer:
    def __init__(self, session: aiohttp.ClientSession, urls: list[str], arguments: Any) -> None:
        self._session = session
        self._urls = urls
        self._slots: int = arguments.slots
        self._name: str = arguments.name

    async def run(self) -> None:
        """Polls for jobs, and registers again whenever the cluster has dropped this worker."""
        while True:
            offer = {"name": self._name, "slots": self._slots, "tasks": ["linger"], "speaks": []}
            _, answer = await self._insist("POST", "/v1/workers", offer)
            path, ask = f"/v1/workers/{answer['worker_id']}/poll", {"max": self._slots}
            while True:
                status, answer = await self._insist("POST", path, ask | {"wait": WAIT_S})
                if status != 200:  # the cluster has dropped this worker
                    break
                # Do not poll until all jobs are done, because a poll counts as a heartbeat.
                works = (self._work(job["job_id"], job["attempt"]) for job in answer["jobs"])
                await asyncio.gather(*works)

    async def _work(self, job_id: str, attempt: int) -> None:
        log_attempt_event("begin", job_id, attempt)
        await asyncio.sleep(LATE_S[int(job_id) % len(LATE_S)] if attempt == 1 else WORK_S)
        log_attempt_event("end", job_id, attempt, "completes")
        done = {"attempt": attempt, "output": f"by {attempt}"}
        await self._insist("PUT", f"/v1/jobs/{job_id}/complete", done)

    async def _insist(self, method: str, path: str, body: object) -> tuple[int, Any]:
        """Tries the nodes in turn until one responds with a status below 500."""
        timeout = aiohttp.ClientTimeout(total=WAIT_S + ANSWER_S)
        while True:
            for url in self._urls:
                with suppress(aiohttp.ClientError, TimeoutError, OSError):
                    async with self._session.request(
                        method, url + path, json=body, timeout=timeout
                    ) as response:
                        if response.status < 500:
                            return response.status, await response.json(content_type=None)
            await asyncio.sleep(PAUSE_S)


async def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m chaos.live.programs.late_worker")
    parser.add_argument("--nodes", required=True)
    parser.add_argument("--slots", type=int, default=4)
    parser.add_argument("--name", default="late")
    arguments = parser.parse_args()
    async with aiohttp.ClientSession(headers=shown_key()) as session:
        latecomer = Latecomer(session, arguments.nodes.split(","), arguments)
        work = asyncio.create_task(latecomer.run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, work.cancel)
        with suppress(asyncio.CancelledError):
            await work


if __name__ == "__main__":
    asyncio.run(main())
