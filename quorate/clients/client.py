"""The whole HTTP API as an async Python object, one attribute per resource.

Adds nothing of its own but failover, idempotency keys and coalescing of submissions.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self, Unpack

from msgspec import UNSET

from ..errors import BatchRefused
from ..wire.cluster import TransferRequest, UpgradeRequest
from .batching import Existing, Submitter, is_new, submit_all, submit_one
from .connection.blocking import is_blocking
from .connection.credentials import Credentials
from .connection.loops import PerLoop
from .handle import Handle
from .large_outputs import LargeOutputs
from .large_payloads import LargePayloads
from .offspring import submitted
from .requests import JobRequest, SubmitOptions, job_request
from .resources.jobs import DeadLetters, Jobs
from .resources.workers import Workers
from .resources.workflows import Workflows
from .submission_watchers import submitting
from .transport import Consistency, Transport
from .waiting import BlockingWaiter, Waiter

if TYPE_CHECKING:
    from .resources.access import Access
    from .resources.alerts import Alerts, Channels
    from .resources.backups import Backups
    from .resources.calendars import Calendars
    from .resources.checkins import Checkins
    from .resources.clock import ClusterClock
    from .resources.debug import DebugBundles
    from .resources.forecast import Forecasts
    from .resources.hooks import Hooks
    from .resources.limits import Limits
    from .resources.locks import Locks
    from .resources.members import Members
    from .resources.messages import Messages
    from .resources.overload import Overload
    from .resources.questions import Questions
    from .resources.queues import Queues, TaskNames
    from .resources.report import Reports
    from .resources.rules import Rules
    from .resources.scaling import Scaling
    from .resources.schedules import Schedules
    from .resources.secrets import Secrets
    from .resources.templates import Templates
    from .resources.undo import Undo
    from .resources.workflow_events import Events

__all__ = ["Client", "DeadLetters", "Jobs", "Workers"]

# Modules of `resources` that are not named like the attribute.
_HOME = {
    "channels": "alerts",
    "events": "workflow_events",
    "forecasts": "forecast",
    "reports": "report",
    "task_names": "queues",
}


class Client:
    """Everything the HTTP API offers. Use it as an async context manager or call `close`. It may be
    used from any number of event loops, also in threads side by side.

    `nodes`: base URLs as a list or comma string; default QUORATE_NODES, then the local ports.
    `retry_seconds`: how long a call survives a cluster that is away or has no leader; default 30,
    and 2 where a web server's process asks.
    `consistency`: how fresh reads are that name no level themselves: "stale" (what the asked node
    has), "leader" (the server's default) or "linearizable" (all that was acknowledged before).
    `follow_members`: False for a client that shall ask the given nodes and no others, ever; else it
    also remembers the members that the cluster names, so that all machines may be replaced.
    `key`: where the cluster asks for one; default QUORATE_KEY, then the file QUORATE_KEY_FILE.
    `large_outputs`: where they lie, and large payloads go; default QUORATE_LARGE_OUTPUTS.
    """

    # Made at their first use: a program needs few of them, and each takes memory and time.
    access: Access
    schedules: Schedules
    calendars: Calendars
    events: Events
    locks: Locks
    secrets: Secrets
    templates: Templates
    alerts: Alerts
    channels: Channels
    checkins: Checkins
    hooks: Hooks
    rules: Rules
    messages: Messages
    questions: Questions
    reports: Reports
    forecasts: Forecasts
    queues: Queues
    undo: Undo
    limits: Limits
    task_names: TaskNames
    scaling: Scaling
    members: Members
    backups: Backups
    debug: DebugBundles
    clock: ClusterClock
    overload: Overload

    has_outbox = True  # a client in memory has none: it keeps what is submitted at once

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        retry_seconds: float | None = None,
        consistency: Consistency | None = None,
        follow_members: bool = True,
        key: str | None = None,
        large_outputs: str | None = None,
    ) -> None:
        self.transport = Transport(
            nodes,
            retry_seconds=retry_seconds,
            consistency=consistency,
            follow_members=follow_members,
            credentials=Credentials(key),
        )
        self.jobs = Jobs(self.transport)
        self.large_outputs = LargeOutputs(large_outputs)
        self._large_payloads = LargePayloads(self.transport, self.large_outputs)
        self.workflows = Workflows(self.transport, self.large_outputs)
        self.dlq = DeadLetters(self.transport)
        self.workers = Workers(self.transport)
        self._waiters = PerLoop(
            lambda: Waiter(
                lambda job_id, seconds: self.jobs.get(job_id, wait=seconds), self.jobs.status_many
            )
        )
        self._blocking_waiter = BlockingWaiter(self._waiters.get, self.jobs.get)
        self._submitters = PerLoop(lambda: Submitter(self.transport))

    if not TYPE_CHECKING:  # which knows all attributes there are

        def __getattr__(self, name: str) -> Any:
            kind = Client.__annotations__.get(name)
            if kind is None:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
            home = import_module(f".resources.{_HOME.get(name, name)}", __package__)
            made = getattr(home, kind)(
                self if name in ("templates", "messages") else self.transport
            )
            return self.__dict__.setdefault(name, made)

        def __dir__(self) -> list[str]:
            return [*super().__dir__(), *Client.__annotations__]

    @property
    def waiter(self) -> Waiter | BlockingWaiter:
        """Of the running event loop, or of blocking calls."""
        return self._blocking_waiter if is_blocking() else self._waiters.get()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *reason: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Every later call raises ClientClosed."""
        await self.transport.close()

    async def submit(
        self, name: str, payload: Any = UNSET, **options: Unpack[SubmitOptions]
    ) -> Handle[Any]:
        """Submits one job by task name; concurrent calls share requests."""
        return await self.submit_request(job_request(name, payload, options))

    async def submit_request(self, request: JobRequest) -> Handle[Any]:
        """Submits a prepared request, coalesced like `submit`."""
        (sent,) = await self._large_payloads.stored((request,))
        with submitting((sent,)):
            if is_blocking():
                job_id = await submit_one(self.transport, sent)
            else:
                job_id = await self._submitters.get().submit(sent)
        if sent is not request:
            await self._large_payloads.mark_used((request,), (sent,), (job_id,))
        (job_id,) = await submitted(self.jobs, self.transport, (sent,), [job_id])
        return Handle(self, job_id, is_new=is_new(job_id))

    async def submit_many(self, requests: Sequence[JobRequest]) -> list[Handle[Any]]:
        """Submits many in one round trip. BatchRefused if some were refused."""
        sent = await self._large_payloads.stored(requests)
        with submitting(sent):
            try:
                ids = await submit_all(self.transport, sent)
            except BatchRefused as refused:
                await self._large_payloads.mark_used(requests, sent, refused.ids)
                raise
        await self._large_payloads.mark_used(requests, sent, ids)
        ids = await submitted(self.jobs, self.transport, sent, ids)
        return [Handle(self, job_id, None, type(job_id) is not Existing) for job_id in ids]

    def handle(self, job_id: str) -> Handle[Any]:
        """A handle for a job known by its id."""
        return Handle(self, job_id)

    async def cluster(self, *, consistency: Consistency | None = None) -> dict[str, Any]:
        """Members, leader, term and health, as the asked node sees them unless told otherwise."""
        params = {"consistency": consistency}
        return dict(await self.transport.json("GET", "/v1/cluster", params=params))

    async def transfer_leadership(self, to: str | None = None) -> dict[str, Any]:
        """Hands leadership to `to`, or to the most advanced follower."""
        answer = await self.transport.json(
            "POST",
            "/v1/cluster/transfer",
            TransferRequest(to),
            replayable=False,
            answer_seconds=30.0,
        )
        return dict(answer or {})

    async def upgrade(self, to: int | None = None, *, dry_run: bool = False) -> dict[str, Any]:
        """Raises the feature level, for good: to `to`, or as far as any node's release knows.
        Conflict, with every reason, unless all nodes are connected and know it."""
        body = UpgradeRequest(to, dry_run)
        return dict(
            await self.transport.json("POST", "/v1/cluster/upgrade", body, replayable=False)
        )

    async def stats(self, *, consistency: Consistency | None = None) -> dict[str, Any]:
        """Counts by status and queue."""
        params = {"consistency": consistency}
        return dict(await self.transport.json("GET", "/v1/stats", params=params))
