"""Like jobs of a batch: mostly these are all, and differ in their payloads alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from msgspec import UNSET, Raw
from msgspec.structs import replace

from cluster.api.access.principals import WHO
from cluster.api.errors import ProblemError
from cluster.api.jobs.keys import Said
from cluster.api.jobs.notes import take_notes
from cluster.api.jobs.placement import are_plain, is_keyed, take_keys
from cluster.machine.base.steps import Steps
from cluster.machine.commands import JobGroup
from cluster.machine.model import JobSpec
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.payload import ABSENT, given

Requests = Sequence[JobRequest | ProblemError]
MakeGroup = Callable[[JobRequest, int, Settings], JobGroup]

SEPARATOR = b"\n"  # in few payloads, as most are written without blanks


class Grouped:
    """A batch, cut into groups of like jobs; `accepted` are the positions of the good ones. `keys`
    are by position. If there are no errors, `heads` has the first request of each group."""

    __slots__ = ("accepted", "errors", "groups", "heads", "keys")

    def __init__(self) -> None:
        self.groups: list[JobGroup] = []
        self.heads: list[JobRequest] = []
        self.accepted: Sequence[int] = ()
        self.errors: dict[int, ProblemError] = {}
        self.keys: dict[int, Said] = {}


def known_from_last(make: MakeGroup) -> MakeGroup:
    """Jobs that are submitted one by one are mostly like the one before, and then all that `make`
    would look at is known. Not so with a moment, which passes."""
    asked: tuple[object, ...] = ()
    spec: JobSpec | None = None

    def group(head: JobRequest, now_ms: int, settings: Settings) -> JobGroup:
        nonlocal asked, spec
        who = WHO.get()
        asks = head, who.prefix, who.label, settings
        if spec is not None and asks == asked:
            return JobGroup(spec, [])
        made = make(head, now_ms, settings)
        if head.run_at is None and made == JobGroup(made.spec, []):
            asked, spec = asks, made.spec
        return made

    return group


class SentAlike:
    """A batch of which the client has sent what its jobs have in common, and the payload of each:
    `{"like": {"name": "mail"}, "payloads": [1, 2]}`. Reading it costs a third.

    No program but the client of this package writes that, once an answer has told it that all nodes
    can read it. What is wrong with a job is told of the whole: the client then sends each."""

    __slots__ = ("_payloads", "head")

    def __init__(self, head: JobRequest, payloads: list[Raw]) -> None:
        self.head = head
        self._payloads = payloads

    def __len__(self) -> int:
        return len(self._payloads)

    def texts(self, bytes_max: int) -> list[bytes] | None:
        """The payloads; None if one is longer than that."""
        texts = [*map(bytes, self._payloads)]
        if not texts or max(map(len, texts)) > bytes_max:
            return None
        return [*map(given, texts)] if ABSENT in texts else texts

    def apart(self) -> list[JobRequest]:
        return [replace(self.head, payload=payload) for payload in self._payloads]


def take_alike(
    grouped: Grouped, requests: Requests | SentAlike, bytes_max: int
) -> Steps[tuple[JobRequest, list[bytes]] | None]:
    """What these jobs have in common, and their payloads; `grouped` gets what stands beside them.
    None if any job needs a closer look."""
    if isinstance(requests, SentAlike):
        heads, texts = [requests.head], requests.texts(bytes_max)
        if texts is None or not are_plain(heads) or heads[0].unique_key is not None:
            return None
        beside = yield from take_notes(heads, (yield from take_keys(heads)))
        if is_keyed(heads[0]):
            return None
        grouped.keys = dict.fromkeys(range(len(texts)), beside[0]) if beside else {}
        return heads[0], texts
    if (texts := take_payloads(requests, bytes_max)) is None:
        grouped.keys = yield from take_notes(requests, (yield from take_keys(requests)))
        texts = take_payloads(requests, bytes_max) if grouped.keys else None
    return None if texts is None else (cast(JobRequest, requests[0]), texts)


def take_payloads(requests: Requests, bytes_max: int) -> list[bytes] | None:
    """The payloads of like jobs, which have none then. None, with nothing changed, if any job needs
    a closer look. A few steps for all of them together cost a third of a look at each."""
    if not are_plain(requests):
        return None
    jobs = cast(list[Any], requests)
    head = jobs[0]
    if head.name != jobs[-1].name or head.unique_key is not None or is_keyed(head):
        return None
    payloads = [job.payload for job in jobs]
    try:
        texts = SEPARATOR.join(payloads).split(SEPARATOR)  # half as long as `bytes` of each
    except TypeError:
        return None  # some have no payload
    if len(texts) != len(jobs) or ABSENT in texts or max(map(len, texts)) > bytes_max:
        return None
    for job in jobs:
        job.payload = UNSET
    if jobs.count(head) == len(jobs):
        return texts
    for job, payload in zip(jobs, payloads, strict=True):
        job.payload = payload
    return None
