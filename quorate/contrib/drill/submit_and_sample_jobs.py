"""Submits a drill's test jobs, and reads the cluster's job counts and samples of its jobs."""

import asyncio
import random
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from ...clients.client import Client
from ...clients.job_request_builder import JobRequest, job_request
from ...clients.response_types import FINISHED
from ...errors import NotFound
from ...wire.cluster import OWN_CELL_HEADER
from .step import DrillError

Jobs = dict[str, dict[str, Any]]
NEAR = 100_000  # Most of a sample comes from this many newest ids.
DRAWN = 600
PAGE = 200
READS_MAX = 16
IDS_PER_CELL = 1 << 44
ASK_MAX = 5_000
POLL_SECONDS = 0.1
QUICK, DELAYED, FAILING = 40, 20, 4


class ClusterJobCounts(NamedTuple):
    """The job counts of the whole cluster at one time."""

    by_status: dict[str, int]
    totals: dict[str, int]
    dead_letters: int
    log_index: int

    @property
    def live(self) -> dict[str, int]:
        return {status: self.by_status[status] for status in ("pending", "running")}

    @property
    def present(self) -> int:
        """The number of pending and running jobs. They are counted together because a restore
        retries running jobs.
        """
        return sum(self.live.values())

    @property
    def unended(self) -> int:
        """The number of jobs submitted or revived since the cluster was created, minus the number
        of jobs that have ended.
        """
        ended = sum(self.totals[name] for name in ("completed", "failed", "cancelled", "skipped"))
        return self.totals["submitted"] + self.totals["revived"] - ended

    @property
    def unaccounted(self) -> int:
        """The number of jobs that have neither ended nor are pending or running. It should be 0."""
        return self.unended - self.present

    @property
    def buried(self) -> int:
        """The number of jobs that have failed permanently and were not retried, since the cluster
        was created.
        """
        return self.totals["failed"] - self.totals["revived"]

    @property
    def purged(self) -> int:
        """The number of dead letters purged so far, which never decreases."""
        return self.buried - self.dead_letters


async def pin_to_cell(client: Client) -> str:
    """Directs all requests of `client` to one cell: the chosen one, or else that of the node that
    it calls. Otherwise, a drill would back up one cell and submit its jobs to another. Returns the
    cell, or "" if the cluster has no cells or the key's tenant determines the cell."""
    credentials = client.transport.credentials
    if credentials.key() is not None and not credentials.cell:
        response = await client.transport.request("GET", "/v1/access")
        if not response.json().get("tenant"):
            credentials.choose_cell(response.headers.get(OWN_CELL_HEADER, ""))
    return credentials.cell


async def counts(client: Client) -> ClusterJobCounts:
    stats = await client.stats(consistency="linearizable")
    return ClusterJobCounts(
        dict(stats["jobs_by_status"]), dict(stats["totals"]), stats["dead_letters"], stats["index"]
    )


async def fetch(client: Client, ids: Iterable[str]) -> Jobs:
    """Returns jobs as the API's JSON, by id. Unknown jobs are left out."""
    semaphore = asyncio.Semaphore(READS_MAX)

    async def fetch_job(job_id: str) -> tuple[str, dict[str, Any] | None]:
        async with semaphore:
            try:
                path = f"/v1/jobs/{job_id}"
                params = {"consistency": "linearizable"}
                return job_id, dict(await client.transport.json("GET", path, params=params))
            except NotFound:
                return job_id, None

    results = await asyncio.gather(*(fetch_job(job_id) for job_id in ids))
    return {job_id: job for job_id, job in results if job is not None}


async def statuses(client: Client, ids: Sequence[str]) -> dict[str, str]:
    """Returns the status of each known job, by id."""
    status_by_id: dict[str, str] = {}
    for start in range(0, len(ids), ASK_MAX):
        items = await client.jobs.status_many(
            ids[start : start + ASK_MAX], consistency="linearizable"
        )
        status_by_id.update({item.id: item.status for item in items if item.ok and item.status})
    return status_by_id


async def random_job_ids(client: Client, top: int, wanted: int, live_only: bool) -> list[str]:
    """Returns up to `wanted` random ids below `top`, from all queues. `live_only` excludes finished
    jobs."""
    min_id = max(1, top - top % IDS_PER_CELL)  # Lower ids belong to other cells.
    recent_ids, all_ids = range(max(min_id, top - NEAR), top), range(min_id, top)
    candidates = {
        str(i) for r in (recent_ids, all_ids) for i in random.sample(r, min(len(r), DRAWN // 2))
    }
    status_by_id = await statuses(client, sorted(candidates))
    for status in ("pending", "running"):
        page = await client.jobs.list(status=status, limit=PAGE)
        status_by_id.update({job.job_id: job.status for job in page.items if int(job.job_id) < top})
    ids = [i for i, status in status_by_id.items() if not (live_only and status in FINISHED)]
    return random.sample(ids, min(len(ids), wanted))


async def wait_for_status(
    client: Client, ids: Sequence[str], wanted: Collection[str], seconds: float
) -> dict[str, int]:
    """Waits until all jobs have a wanted status or the time is up, and returns counts by status."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while True:
        status_by_id = await statuses(client, ids)
        status_counts = Counter(status_by_id.get(job_id, "missing") for job_id in ids)
        if all(status in wanted for status in status_counts) or loop.time() > deadline:
            return dict(status_counts)
        await asyncio.sleep(POLL_SECONDS)


async def timelines(client: Client, ids: Iterable[str]) -> dict[str, list[dict[str, Any]]]:
    """Returns the events of each job, oldest first."""
    semaphore = asyncio.Semaphore(READS_MAX)

    async def fetch_timeline(job_id: str) -> tuple[str, list[dict[str, Any]]]:
        async with semaphore:
            response = await client.transport.json("GET", f"/v1/jobs/{job_id}/timeline")
            return job_id, list(response["events"])

    return dict(await asyncio.gather(*(fetch_timeline(job_id) for job_id in ids)))


class TestJobs:
    """The drill's own jobs, grouped by the state that they are meant to reach."""

    __test__ = False  # Keeps pytest from collecting this class.

    def __init__(self, client: Client, queue: str, minutes: float) -> None:
        self._client = client
        self._queue = queue
        self._delay = timedelta(minutes=minutes)
        self.ids: dict[str, list[str]] = {}

    @property
    def all_ids(self) -> list[str]:
        return [job_id for ids in self.ids.values() for job_id in ids]

    async def submit(self, kind: str, name: str, payloads: Sequence[Any], **options: Any) -> None:
        """Submits one job per payload, and records the ids under `kind`."""
        requests = [self._request(name, payload, options) for payload in payloads]
        handles = await self._client.submit_many(requests)
        self.ids.setdefault(kind, []).extend(handle.id for handle in handles)

    def _request(self, name: str, payload: Any, options: dict[str, Any]) -> JobRequest:
        # With a queue timeout, the jobs of a killed drill expire by themselves.
        queue_timeout = self._delay if "delay" not in options else 2 * self._delay
        return job_request(
            name, payload, {"queue": self._queue, "queue_timeout": queue_timeout, **options}
        )

    async def fill(self, running: int, until_file: str) -> None:
        """Creates a schedule and completed, failed, scheduled and running jobs, and waits until
        each is in its state. The running jobs end when `until_file` appears."""
        # The schedule comes first: `quorate drill abort` uses it to find a killed drill.
        await self._client.schedules.put(
            self._queue, "drill.quick", "0 3 29 2 *", queue=self._queue, tags=["quorate-drill"]
        )
        await self.submit("completed", "drill.quick", [{"n": n} for n in range(QUICK)])
        await self.submit("failed", "drill.fail", list(range(FAILING)), max_retries=0)
        await self.submit("scheduled", "drill.quick", list(range(DELAYED)), delay=self._delay)
        await self.submit("running", "drill.hold", [until_file] * running)
        status_by_kind = {"completed": "completed", "failed": "failed", "running": "running"}
        for kind, status in status_by_kind.items():
            status_counts = await wait_for_status(self._client, self.ids[kind], (status,), 60.0)
            if set(status_counts) - {status}:
                raise DrillError(
                    f"the drill's test jobs did not all reach the status {status}; their "
                    f"statuses are {status_counts}"
                )
