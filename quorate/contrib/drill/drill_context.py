"""The context of a running drill: its client, options, queue, folder and report."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from ...clients.client import Client
from .pass_criteria import Criterion
from .report import DrillReport
from .submit_and_sample_jobs import TestJobs
from .worker_pool import WorkerPool

PROBE_SECONDS = 2.0
SHARE_OF_SUCCESS = 0.99


@dataclass(frozen=True)
class Options:
    """The options of a drill. Each command is a program followed by its arguments."""

    jobs: int = 1_000
    sample: int = 100
    minutes: float = 60.0
    rto_seconds: float | None = None
    rpo_seconds: float | None = None
    history: bool = True
    kept_log: Path | None = None
    kill_command: Sequence[str] = ()
    start_command: Sequence[str] = ()
    to: str = ""  # The standby region.


class DrillContext:
    """The state that the runner and the steps of one drill share."""

    def __init__(
        self,
        client: Client,
        options: Options,
        queue: str,
        folder: Path,
        report: DrillReport,
        print_progress: Callable[[str], None],
        cell: str = "",
    ) -> None:
        self.cell = cell  # Empty if the cluster has no cells.
        self.client = client
        self.options = options
        self.queue = queue
        self.folder = folder
        self.report = report
        self.print_progress = print_progress
        self.announcement = ""
        self.abort_reason: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.release = folder / "release"  # the file that the running jobs wait for
        self.pool = WorkerPool(folder, client.transport.nodes, queue, cell)
        self.test_jobs = TestJobs(client, queue, options.minutes)

    def abort(self, reason: str) -> None:
        """Asks the drill to stop as soon as possible. Failback and cleanup still run."""
        if not self.abort_reason.done():
            self.abort_reason.set_result(reason)

    def judge(self, criterion: Criterion) -> None:
        self.report.criteria.append(criterion)
        self.print_progress(
            f"  {'PASS' if criterion.passed else 'FAIL'}  {criterion.name}: {criterion.found}"
        )

    async def find_nodes(self) -> None:
        """Adds all reachable members to the client's nodes, because the given node may be the one
        that fails."""
        nodes = self.client.transport.nodes
        for member in await self.client.members.list():
            url = (
                f"http://{member.http}" if member.http and "://" not in member.http else member.http
            )
            if url and url not in nodes and await self._is_reachable(url):
                nodes.append(url)

    async def _is_reachable(self, url: str) -> bool:
        timeout = aiohttp.ClientTimeout(total=PROBE_SECONDS)
        with suppress(aiohttp.ClientError, TimeoutError, OSError, ValueError):
            async with self.client.transport.session().get(
                url + "/livez", timeout=timeout
            ) as response:
                return response.status == 200
        return False
