"""Fills one node with each kind of state in turn, in a real memory cgroup on a small volume.

    python -m bench.storage.full_node            # needs root
    python -m bench.storage.full_node plain_jobs schedules

When the node refuses more, its jobs fail and are replayed, with backups and a restart in between.
The kernel must kill nothing. Once the state is gone, the node must accept work without a restart.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from chaos.live.processes import LocalCluster, loopback_places
from chaos.live.testbed import MemoryCgroup, NotPossibleError, ext4_volume

from .arguments import parser_for
from .failing_worker import report_jobs, short_failure
from .loads import Refused, Run
from .sizing import MIB
from .tasks import text

MEMORY_MB, VOLUME_MB = 200, 1_024
SENDERS = 4
CONNECTIONS_MAX, REPEATS_MAX = 100, 1_000
BATCH = 1_000
PHASE_S = 600.0
NO_ROOM = ("memory_full", "disk_full")
QUEUE = {"name": "order", "queue": "failing"}
JOB = QUEUE | {"max_retries": 1, "retry": {"strategy": "fixed", "base_seconds": 2}}
NOT_DUE = {"delay_seconds": 3_600}
EXPIRING = {"queue_timeout_seconds": 20}
TTL_S = 60
FAILING_PLAIN_JOBS = 50_000

Request = tuple[str, str, object]


class Filler(NamedTuple):
    """How to fill a node with some kinds of state.

    Attributes:
        kinds: The lines of the account that grow.
        request: Returns the request with this number.
        requests_max: The node must refuse one of this many requests, unless `is_bounded`.
        is_bounded: The node need not refuse a request, usually because the kind has its own limit.
        removal: Returns the request that removes what `request` has added, if no job ends that.
    """

    kinds: tuple[str, ...]
    request: Callable[[int], Request]
    requests_max: int
    is_bounded: bool = False
    removal: Callable[[int], Request] | None = None


def _batches(options_of: Callable[[int], dict[str, Any]]) -> Callable[[int], Request]:
    def request(number: int) -> Request:
        numbers = range(number * BATCH, (number + 1) * BATCH)
        jobs = [JOB | {"payload": {"n": n}} | options_of(n) for n in numbers]
        return "POST", "/v1/jobs/batch", jobs

    return request


def _plain_job(number: int) -> dict[str, Any]:
    """Return a job's options. Failing millions of jobs would take half an hour, so most of them
    only fill the node, with the largest payload that stays in memory."""
    if number < FAILING_PLAIN_JOBS:
        return {}
    return NOT_DUE | {"queue": "default", "payload": f"{number:060}"}


def _schedule(number: int) -> Request:
    body = QUEUE | {"schedule": "0 0 29 2 *", "payload": text(number, 20_000)}
    return "PUT", f"/v1/schedules/plan-{number}", body


def _message(number: int) -> Request:
    job = JOB | NOT_DUE | {"unique_key": f"reader-{number // 10}", "unique_ttl_seconds": 1}
    return "POST", "/v1/messages", {"job": job, "topic": "t", "payload": text(number, 30_000)}


def _workflow(number: int) -> Request:
    first = QUEUE | {"id": "first", "max_retries": 0}
    others = [first | {"id": f"s{n}", "after": ["first"]} for n in range(20)]
    return "POST", "/v1/workflows", {"name": "w", "steps": [first, *others]}


def _template(number: int) -> Request:
    return "PUT", f"/v1/templates/t{number}", {"job": QUEUE | {"payload": text(number, 50_000)}}


def _event(number: int) -> Request:
    return "POST", f"/v1/events/e{number}", {"payload": text(number, 60_000), "ttl_seconds": TTL_S}


def _lock(number: int) -> Request:
    return "POST", f"/v1/locks/{number:x>120}", {"owner": text(number, 100), "ttl_seconds": TTL_S}


def _record(number: int) -> Request:
    record = {"name": f"r{number}", "payload": text(number, 20_000), "ttl_seconds": TTL_S}
    return "POST", "/v1/broker/records", {"put": record}


def _function(number: int) -> Request:
    job = {"name": "save_steps", "payload": {"steps": 800, "size": 200}}
    return "POST", "/v1/jobs/batch", [job] * 50


def _completion(job_id: int, attempt: int, *_: object) -> tuple[int, int]:
    return job_id, attempt


def _deletion(request: Callable[[int], Request]) -> Callable[[int], Request]:
    return lambda number: ("DELETE", request(number)[1], None)


FILLERS = {
    "plain_jobs": Filler(("jobs", "undo"), _batches(_plain_job), 3_000),
    # These fit while they wait, and would not fit if they all had rows.
    "failing_jobs": Filler(("dead_letters",), _batches(lambda n: {}), 250, is_bounded=True),
    "expiring_jobs": Filler(("timers",), _batches(lambda n: EXPIRING), 250, is_bounded=True),
    "tagged_jobs": Filler(("jobs",), _batches(lambda n: {"tags": [f"order-{n}"]}), 500),
    "keys": Filler(("keys",), _batches(lambda n: {"unique_key": text(n, 40)}), 500),
    "schedules": Filler(("schedules",), _schedule, 10_000, removal=_deletion(_schedule)),
    "mailboxes": Filler(("mailboxes",), _message, 10_000),
    "workflows": Filler(("workflows",), _workflow, 20_000),
    "templates": Filler(("definitions",), _template, 10_000, removal=_deletion(_template)),
    "steps": Filler(("steps",), _function, 2_000),
    "events": Filler(("events",), _event, 3_000, is_bounded=True),
    "locks": Filler(("locks",), _lock, 100_000, is_bounded=True),
    "celery_results": Filler(("celery_results",), _record, 3_000, is_bounded=True),
}
# The kinds that no request can make large, with the reason.
EXEMPT = {
    "workers": "A row lasts only as long as its worker sends heartbeats.",
    "audit": "The trail drops its oldest entries, and records nothing without API keys.",
}


class FullNode(Run):
    """One node in a cgroup. Its memory is what the kernel counts for that cgroup."""

    def __init__(self, cluster: LocalCluster, cgroup: MemoryCgroup) -> None:
        super().__init__(cluster, MEMORY_MB * MIB, is_full_size=True)
        self._cgroup = cgroup

    def memory(self) -> int:
        return self._cgroup.used_bytes()

    def survived(self, phase: str) -> None:
        kills = self._cgroup.kills()
        self.check(not kills, f"{phase}: peak {self.peak // MIB} MiB, {kills} processes killed")
        self.peak = 0

    async def in_turn(self, filler: Filler) -> None:
        accepted = await self._fill(filler)
        await self.account()
        await self.backup("?history=true")
        self.survived("filled, with a backup")
        await self._fail_all(filler)
        await self.account()
        await self.backup("?history=true")
        self.survived("failed, with backups")
        await self._replay()
        self.survived("replayed as far as they fit")
        await self.restart()
        await self.backup("?history=true")
        self.survived("restarted, with a backup")
        await self._remove_all(filler, accepted)
        await self.cluster.until(self._accepts, "the node to accept work again", PHASE_S)
        await self._complete_ready()
        self.survived("emptied")

    async def _fill(self, filler: Filler) -> list[int]:
        """Send requests until one is refused, and return the numbers of the others."""
        numbers, accepted, refusals = iter(range(filler.requests_max)), list[int](), list[str]()
        worker = await self.worker("default") if "steps" in filler.kinds else None

        async def send() -> None:
            try:
                for number in numbers:
                    await self.send(*filler.request(number))
                    accepted.append(number)
                    if worker is not None:
                        await self.cluster.until(self._steps_rest, "functions to rest", PHASE_S)
            except Refused as refusal:
                refusals.append(str(refusal))

        await asyncio.gather(*(send() for _ in range(SENDERS)))
        if worker is not None:
            await worker.stop()
        is_refused = bool(refusals) and refusals[0].startswith(NO_ROOM)
        self.check(
            is_refused or filler.is_bounded, f"after {len(accepted):,} requests: {refusals[:1]}"
        )
        return accepted

    async def _steps_rest(self) -> bool:
        """Whether the functions have saved their steps, or the node holds them back."""
        warnings = (await self.cluster.get("/v1/cluster"))["warnings"]
        is_held = any("Step results" in warning for warning in warnings)
        return is_held or not await self._count("default", "ready", "running")

    async def _count(self, queue: str, *states: str) -> int:
        queues = (await self.cluster.get("/v1/queues"))["items"]
        return sum([each[state] for each in queues if each["name"] == queue for state in states])

    async def _until_none(self, *states: str) -> None:
        async def is_empty() -> bool:
            return not await self._count("failing", *states)

        await self.cluster.until(is_empty, f"no job to be {' or '.join(states)}", PHASE_S)

    async def _while_reporting(
        self, frame_name: str, report: Callable[..., object], until: Awaitable[object]
    ) -> None:
        async def work() -> None:
            for _ in range(CONNECTIONS_MAX):  # It sends no heartbeats, so a pause disconnects it.
                with suppress(ConnectionError):
                    await report_jobs(self.cluster.nodes[0].url, sys.maxsize, frame_name, report)

        worker = asyncio.create_task(work())
        try:
            await until
        finally:
            worker.cancel()
            with suppress(asyncio.CancelledError):
                await worker

    async def _fail_all(self, filler: Filler) -> None:
        """Let the due jobs expire, or fail them. A backup runs while they wait for their retry."""
        if "timers" in filler.kinds:
            await self._until_none("ready")
            return

        async def back_up_meanwhile() -> None:
            await self._until_none("ready")
            await self.backup("?history=true")
            await self._until_none("ready", "retrying", "running")

        await self._while_reporting("failed", short_failure, back_up_meanwhile())

    async def _complete_ready(self) -> None:
        done = self._until_none("ready", "retrying", "running")
        await self._while_reporting("done", _completion, done)

    async def _repeat(self, path: str, body: object) -> None:
        """Repeat a bulk request for as long as it says that there are more."""
        for _ in range(REPEATS_MAX):
            if not (await self.send("POST", path, body))["more"]:
                return
        self.check(False, f"{path} still has more")

    async def _replay(self) -> bool:
        """Replay dead letters until the node is full, and return whether none is left."""
        try:
            await self._repeat("/v1/dlq/replay", {"all": True})
        except Refused as refusal:
            if not str(refusal).startswith(NO_ROOM):
                raise
            return False
        return True

    async def _remove_all(self, filler: Filler, accepted: Sequence[int]) -> None:
        await self._complete_ready()
        for queue in ("failing", "default"):
            if await self._count(queue, "scheduled", "ready", "retrying"):
                await self._repeat(f"/v1/queues/{queue}/purge", {})
        replayed = self.cluster.until(self._replay, "all dead letters to be replayed", PHASE_S)
        await self._while_reporting("done", _completion, replayed)
        await self._complete_ready()
        if filler.removal is not None:
            for number in accepted:
                await self.send(*filler.removal(number))

    async def _accepts(self) -> bool:
        with suppress(Refused):
            await self.send(*FILLERS["plain_jobs"].request(0))
            return True
        return False


async def fill_in_turn(names: Sequence[str], folder: Path) -> list[str]:
    """Run these fillers on one node, and return the checks that have failed. Raises
    NotPossibleError. The volume is no tmpfs, because the cgroup would pay for its files."""
    with MemoryCgroup(MEMORY_MB) as cgroup, ext4_volume(folder / "volume", VOLUME_MB):
        places = [replace(place, prefix=cgroup.prefix) for place in loopback_places(1)]
        async with LocalCluster(folder / "volume", places=places, logs=folder) as cluster:
            cluster.poll_s = 0.2
            node = FullNode(cluster, cgroup)
            watch = asyncio.create_task(node.watch_memory())
            try:
                for name in names:
                    print(name, flush=True)
                    await node.in_turn(FILLERS[name])
            except Exception:
                print(f"{cgroup.kills()} processes killed\n{cluster.nodes[0].log_text()[-3_000:]}")
                raise
            finally:
                watch.cancel()
    return node.misses


def main() -> int:
    parser = parser_for(__doc__, FILLERS)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorate-full-", dir=args.folder) as folder:
        try:
            return 1 if asyncio.run(fill_in_turn(args.names, Path(folder))) else 0
        except NotPossibleError as error:
            parser.error(str(error))


if __name__ == "__main__":
    sys.exit(main())
