"""Fills one node with each kind of state in turn, in a real memory cgroup on a small volume.

    python -m bench.storage.full_node            # needs root
    python -m bench.storage.full_node plain_jobs schedules

When the node refuses more, its jobs fail and are replayed, with backups and a restart in between.
The kernel must kill nothing, and no snapshot may be abandoned. Once the state is
gone, the node must accept work without a restart.
"""

import asyncio
import sys
import tempfile
import time
from collections import deque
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
CONNECTIONS_MAX, REPEATS_MAX = 100, 1_000
BATCH, LARGE_BATCH = 1_000, 10
PHASE_S, POLL_S = 600.0, 0.5
NO_ROOM = ("memory_full", "disk_full")
ABANDONED = "because it would have exceeded the memory limit:"
QUEUE = {"name": "order", "queue": "failing"}
JOB = QUEUE | {"max_retries": 1, "retry": {"strategy": "fixed", "base_seconds": 2}}
NOT_DUE = {"delay_seconds": 3_600}
EXPIRING = {"queue_timeout_seconds": 20}
TTL_S, LOCK_TTL_S = 60, 180
WIDE_CHARACTER = "\N{LOCK}"  # It takes four bytes, and so do the other characters of its text.
LARGE_STEPS, LARGE_STEP_BYTES = 16, 4_000_000  # close to the limits of a step and of a journal
LARGE_MESSAGES, LARGE_MESSAGE_BYTES = 128, 260_000  # the same for a message and a mailbox
FAILING_PLAIN_JOBS = RETRIED_JOBS_WITH_KEYS = 50_000
COMMON_KINDS = ("process", "log", "jobs", "timers")  # They grow with most fillers.
LEFTOVER_BYTES_MAX = MEMORY_MB * MIB // 8

Request = tuple[str, str, object]


class Filler(NamedTuple):
    """How to fill a node with some kinds of state.

    Attributes:
        kinds: The lines of the account that grow.
        request: Returns the request with this number.
        requests_max: The node must refuse one of this many requests, unless `is_bounded`.
        is_bounded: The node need not refuse a request, usually because the kind has its own limit.
        removal: Returns the request that removes what `request` has added, if no job ends that.
        senders: The number of concurrent requests.
        reads_steps: The jobs are functions that end. Their steps are then read from the history.
        checkpoint: What each attempt saves before it fails.
    """

    kinds: tuple[str, ...]
    request: Callable[[int], Request]
    requests_max: int
    is_bounded: bool = False
    removal: Callable[[int], Request] | None = None
    senders: int = 4
    reads_steps: bool = False
    checkpoint: bytes = b""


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


def _job_with_key(number: int) -> dict[str, Any]:
    """Return a job's options. Only the first jobs are retried, while the node is fullest."""
    return {"unique_key": text(number, 240), "max_retries": int(number < RETRIED_JOBS_WITH_KEYS)}


def _large_jobs(number: int) -> Request:
    numbers = range(number * LARGE_BATCH, (number + 1) * LARGE_BATCH)
    return "POST", "/v1/jobs/batch", [JOB | {"payload": text(n, 200_000)} for n in numbers]


def _schedule(number: int) -> Request:
    body = QUEUE | {"schedule": "0 0 29 2 *", "payload": text(number, 20_000)}
    return "PUT", f"/v1/schedules/plan-{number}", body


def _message(number: int) -> Request:
    job = JOB | NOT_DUE | {"unique_key": f"reader-{number // 10}", "unique_ttl_seconds": 1}
    return "POST", "/v1/messages", {"job": job, "topic": "t", "payload": text(number, 30_000)}


def _large_message(number: int) -> Request:
    job = JOB | NOT_DUE | {"unique_key": "only-reader", "unique_ttl_seconds": 1}
    payload = text(number, LARGE_MESSAGE_BYTES)
    return "POST", "/v1/messages", {"job": job, "topic": "t", "payload": payload}


def _workflow(number: int) -> Request:
    first = QUEUE | {"id": "first", "max_retries": 0}
    others = [first | {"id": f"s{n}", "after": ["first"]} for n in range(20)]
    return "POST", "/v1/workflows", {"name": "w", "steps": [first, *others]}


def _template(number: int) -> Request:
    return "PUT", f"/v1/templates/t{number}", {"job": QUEUE | {"payload": text(number, 50_000)}}


def _event(number: int) -> Request:
    return "POST", f"/v1/events/e{number}", {"payload": text(number, 60_000), "ttl_seconds": TTL_S}


def _lock(number: int) -> Request:
    name, owner = f"{WIDE_CHARACTER}{number:x>127}", f"{WIDE_CHARACTER}{number:x>199}"
    return "POST", f"/v1/locks/{name}", {"owner": owner, "ttl_seconds": LOCK_TTL_S}


def _record(number: int) -> Request:
    record = {"name": f"r{number}", "payload": text(number, 20_000), "ttl_seconds": TTL_S}
    return "POST", "/v1/broker/records", {"put": record}


def _function(number: int) -> Request:
    job = {"name": "save_steps", "payload": {"steps": 800, "size": 200}}
    return "POST", "/v1/jobs/batch", [job] * 50


def _large_function(number: int) -> Request:
    payload = {"steps": LARGE_STEPS, "size": LARGE_STEP_BYTES, "rests": False}
    return "POST", "/v1/jobs", {"name": "save_steps", "payload": payload}


def _completion(job_id: int, attempt: int, *_: object) -> tuple[int, int]:
    return job_id, attempt


def _deletion(request: Callable[[int], Request]) -> Callable[[int], Request]:
    return lambda number: ("DELETE", request(number)[1], None)


FILLERS = {
    # Failing and expiring jobs fit while they wait, and would not fit if they all had rows.
    "failing_jobs": Filler(("dead_letters",), _batches(lambda n: {}), 250, is_bounded=True),
    "plain_jobs": Filler(("jobs", "undo"), _batches(_plain_job), 3_000, checkpoint=b"17"),
    # Their payloads fit only on disk, and the worker asks for all of them at once.
    "large_jobs": Filler(("jobs",), _large_jobs, 80, is_bounded=True),
    # One function runs at a time. With two, the history would drop their steps for disk space.
    "large_journals": Filler(
        ("steps",), _large_function, 3, is_bounded=True, senders=1, reads_steps=True
    ),
    "tagged_jobs": Filler(("jobs",), _batches(lambda n: {"tags": [f"order-{n}"]}), 500),
    "expiring_jobs": Filler(("timers",), _batches(lambda n: EXPIRING), 250, is_bounded=True),
    "mailboxes": Filler(("mailboxes",), _message, 10_000, is_bounded=True),
    "large_mailbox": Filler(("mailboxes",), _large_message, LARGE_MESSAGES, is_bounded=True),
    "templates": Filler(("definitions",), _template, 10_000, removal=_deletion(_template)),
    "events": Filler(("events",), _event, 3_000, is_bounded=True),
    "celery_results": Filler(("celery_results",), _record, 3_000, is_bounded=True),
    # Keys free many small objects, whose memory the large payloads of schedules cannot reuse.
    "keys": Filler(("keys",), _batches(_job_with_key), 500),
    "schedules": Filler(("schedules",), _schedule, 10_000, removal=_deletion(_schedule)),
    "steps": Filler(("steps",), _function, 2_000),
    "workflows": Filler(("workflows",), _workflow, 20_000),
    "locks": Filler(("locks",), _lock, 100_000, senders=32),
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
        self._name, self._begun_s = "", 0.0  # of the current filler
        self._abandoned = 0  # snapshots, before the current phase

    def memory(self) -> int:
        return self._cgroup.used_bytes()

    def report(self, holds: bool, text: str) -> None:
        self.check(holds, f"{self._name}, {time.monotonic() - self._begun_s:.0f} s: {text}")

    def survived(self, phase: str) -> None:
        kills = self._cgroup.kills()
        abandoned = self.cluster.nodes[0].log_text().count(ABANDONED)
        self.report(
            not kills and abandoned == self._abandoned,
            f"{phase}: peak {self.peak // MIB} MiB, {kills} processes killed, "
            f"{abandoned - self._abandoned} snapshots abandoned",
        )
        self.peak, self._abandoned = 0, abandoned

    async def in_turn(self, name: str) -> None:
        self._name, self._begun_s, filler = name, time.monotonic(), FILLERS[name]
        accepted = await self._fill(filler)
        if filler.reads_steps:
            await self._read_steps()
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
        await self.cluster.until(self._has_room, "the node to have room again", PHASE_S)
        await self.cluster.until(self._accepts, "the node to accept work again", PHASE_S)
        await self._complete_ready()
        await self.account()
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

        async def is_filled() -> bool:
            refusals.clear()
            await asyncio.gather(*(send() for _ in range(filler.senders)))
            return not refusals or await self._leftover_bytes(filler) < LEFTOVER_BYTES_MAX

        await self.cluster.until(is_filled, "the state of earlier fillers to go", PHASE_S)
        if worker is not None:
            await worker.stop()
        is_refused = bool(refusals) and refusals[0].startswith(NO_ROOM)
        self.report(
            is_refused or filler.is_bounded, f"after {len(accepted):,} requests: {refusals[:1]}"
        )
        return accepted

    async def _read_steps(self) -> None:
        """Read the first and the last step of all finished functions at once."""

        async def is_intact(job_id: str, number: int) -> bool:
            path = f"/v1/jobs/{job_id}/steps?after={number}&limit=1"
            steps = (await self.send("GET", path, None))["items"]
            return [step["result"] for step in steps] == [text(number, LARGE_STEP_BYTES)]

        await self.backup("?history=true")  # It waits until the history is written.
        jobs = (await self.cluster.get("/v1/jobs?name=save_steps&status=completed"))["items"]
        reads = [is_intact(job["id"], number) for job in jobs for number in (0, LARGE_STEPS - 1)]
        intact = await asyncio.gather(*reads)
        self.report(bool(intact) and all(intact), f"{sum(intact)} of {len(intact)} steps read")

    async def _memory_account(self) -> dict[str, Any]:
        account: dict[str, Any] = (await self.storage())["memory"]
        return account

    async def _leftover_bytes(self, filler: Filler) -> int:
        """Return the memory of other kinds, such as finished workflows that are not evicted yet."""
        kinds = (await self._memory_account())["kinds"]
        return sum([kinds[kind] for kind in kinds.keys() - {*COMMON_KINDS, *filler.kinds}])

    async def _has_room(self) -> bool:
        return bool((await self._memory_account())["fill_ratio"] < 1)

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
        self,
        frame_name: str,
        report: Callable[..., object],
        until: Awaitable[object],
        checkpoint: bytes = b"",
    ) -> None:
        async def work() -> None:
            for _ in range(CONNECTIONS_MAX):  # It sends no heartbeats, so a pause disconnects it.
                with suppress(ConnectionError):
                    url = self.cluster.nodes[0].url
                    await report_jobs(url, sys.maxsize, frame_name, report, checkpoint)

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

        await self._while_reporting("failed", short_failure, back_up_meanwhile(), filler.checkpoint)

    async def _complete_ready(self) -> None:
        done = self._until_none("ready", "retrying", "running")
        await self._while_reporting("done", _completion, done)

    async def _repeat(self, path: str, body: object) -> None:
        """Repeat a bulk request for as long as it says that there are more."""
        for _ in range(REPEATS_MAX):
            if not (await self.send("POST", path, body))["more"]:
                return
        self.report(False, f"{path} still has more")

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
        if "steps" in filler.kinds:
            await self._clean_up_functions()
        replayed = self.cluster.until(self._replay, "all dead letters to be replayed", PHASE_S)
        await self._while_reporting("done", _completion, replayed)
        await self._complete_ready()
        if filler.removal is not None:
            for number in accepted:
                await self.send(*filler.removal(number))

    async def _clean_up_functions(self) -> None:
        """A cancelled function keeps its steps until a worker has run its clean-up."""

        async def have_ended() -> bool:
            return not await self._count("default", "scheduled", "ready", "retrying", "running")

        worker = await self.worker("default")
        await self.cluster.until(have_ended, "the cancelled functions to end", PHASE_S)
        await worker.stop()

    async def _accepts(self) -> bool:
        with suppress(Refused):
            await self.send(*FILLERS["plain_jobs"].request(0))
            return True
        return False


async def _fill_one_node(names: deque[str], folder: Path) -> list[str]:
    """Take fillers from `names` until one ends with an error, and return the failed checks. The
    volume is no tmpfs, because the cgroup would pay for its files."""
    with MemoryCgroup(MEMORY_MB) as cgroup, ext4_volume(folder / "volume", VOLUME_MB):
        places = [replace(place, prefix=cgroup.prefix) for place in loopback_places(1)]
        async with LocalCluster(folder / "volume", places=places, logs=folder) as cluster:
            cluster.poll_s = POLL_S
            node = FullNode(cluster, cgroup)
            watch = asyncio.create_task(node.watch_memory())
            try:
                while names:
                    await node.in_turn(names.popleft())
            except Exception as error:
                print(cluster.nodes[0].log_text()[-3_000:])
                node.report(False, f"{error!r}, {cgroup.kills()} processes killed")
            finally:
                watch.cancel()
    return node.misses


async def fill_in_turn(names: Sequence[str], folder: Path) -> list[str]:
    """Run these fillers on one node, and return the checks that have failed. After an error, the
    remaining fillers get a new node. Raises NotPossibleError."""
    remaining, misses = deque(names), list[str]()
    while remaining:
        node_folder = folder / remaining[0]
        node_folder.mkdir()
        misses += await _fill_one_node(remaining, node_folder)
    return misses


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
