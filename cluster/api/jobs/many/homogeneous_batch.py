"""Optimises homogeneous batches, the common case in which jobs differ only in their payloads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from msgspec import UNSET, Raw
from msgspec.structs import replace

from cluster.api.access.principals import WHO
from cluster.api.errors import ProblemError
from cluster.api.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.api.jobs.description_and_metadata import take_notes
from cluster.api.jobs.keys_and_worker_requirements import are_plain, is_keyed, take_keys
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.commands import JobGroup
from cluster.machine.shared_value_types import JobSpec
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.flags_encoded_as_whitespace import ABSENT, given

Requests = Sequence[JobRequest | ProblemError]
MakeGroup = Callable[[JobRequest, int, Settings], JobGroup]

SEPARATOR = b"\n"  # rare in payloads, because most are compact JSON


class Grouped:
    """A batch split into groups of jobs with equal options. `accepted` lists the positions of the
    valid jobs. `keys` and `errors` are indexed by position. If there are no errors, `heads` has the
    first request of each group."""

    __slots__ = ("accepted", "errors", "groups", "heads", "keys")

    def __init__(self) -> None:
        self.groups: list[JobGroup] = []
        self.heads: list[JobRequest] = []
        self.accepted: Sequence[int] = ()
        self.errors: dict[int, ProblemError] = {}
        self.keys: dict[int, KeysOrNotes] = {}


def cache_last_spec(make: MakeGroup) -> MakeGroup:
    """Decorates `make` to reuse its last `JobSpec` when the next request has the same options.
    Requests with time-dependent options are not cached."""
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


class CompactBatch:
    """A batch in compact form, with the shared options sent once: `{"like": {"name": "mail"},
    "payloads": [1, 2]}`. It is parsed in a third of the time.

    Only the SDK sends this form, after a response has told it that all nodes support it. One
    invalid job rejects the whole batch, and the SDK then resends the jobs in the ordinary form.
    """

    __slots__ = ("_payloads", "head")

    def __init__(self, head: JobRequest, payloads: list[Raw]) -> None:
        self.head = head
        self._payloads = payloads

    def __len__(self) -> int:
        return len(self._payloads)

    def texts(self, bytes_max: int) -> list[bytes] | None:
        """Returns the payloads, or None if there are none or one exceeds `bytes_max`."""
        texts = [*map(bytes, self._payloads)]
        if not texts or max(map(len, texts)) > bytes_max:
            return None
        return [*map(given, texts)] if ABSENT in texts else texts

    def apart(self) -> list[JobRequest]:
        return [replace(self.head, payload=payload) for payload in self._payloads]


def take_homogeneous(
    grouped: Grouped, requests: Requests | CompactBatch, bytes_max: int
) -> Steps[tuple[JobRequest, list[bytes]] | None]:
    """Returns the shared request and the payloads of a homogeneous batch, and stores the jobs' keys
    and notes in `grouped`. Returns None if any job must be checked individually."""
    if isinstance(requests, CompactBatch):
        heads, texts = [requests.head], requests.texts(bytes_max)
        if texts is None or not are_plain(heads) or heads[0].unique_key is not None:
            return None
        attachments = yield from take_notes(heads, (yield from take_keys(heads)))
        if is_keyed(heads[0]):
            return None
        grouped.keys = dict.fromkeys(range(len(texts)), attachments[0]) if attachments else {}
        return heads[0], texts
    if (texts := take_payloads(requests, bytes_max)) is None:
        grouped.keys = yield from take_notes(requests, (yield from take_keys(requests)))
        texts = take_payloads(requests, bytes_max) if grouped.keys else None
    return None if texts is None else (cast(JobRequest, requests[0]), texts)


def take_payloads(requests: Requests, bytes_max: int) -> list[bytes] | None:
    """Removes and returns the payloads of a homogeneous batch. Returns None and changes nothing if
    any job must be checked individually, which takes three times as long."""
    if not are_plain(requests):
        return None
    jobs = cast(list[Any], requests)
    head = jobs[0]
    if head.name != jobs[-1].name or head.unique_key is not None or is_keyed(head):
        return None
    payloads = [job.payload for job in jobs]
    try:
        texts = SEPARATOR.join(payloads).split(SEPARATOR)  # twice as fast as `bytes` on each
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
