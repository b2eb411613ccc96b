"""The decoded forms of a batch of job requests."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

from msgspec import UNSET, Raw
from msgspec.structs import replace

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import JobGroup
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.attach_keys_and_metadata import KeysOrNotes
from cluster.services.jobs.description_and_metadata import take_keys_and_notes
from cluster.services.jobs.keys_and_worker_requirements import (
    are_fast_decoded,
    has_side_table_fields,
)
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD, mark_explicit_null

# Optimises homogeneous batches, the common case in which jobs differ only in their payloads.

Requests = Sequence[JobRequest | ProblemError]
MakeGroup = Callable[[JobRequest, int, Settings], JobGroup]

SEPARATOR = b"\n"  # rare in payloads, because most are compact JSON


class GroupedBatch:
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
    cached_key: tuple[object, ...] = ()
    spec: JobSpec | None = None

    def group(head: JobRequest, now_ms: int, settings: Settings) -> JobGroup:
        nonlocal cached_key, spec
        principal = PRINCIPAL.get()
        cache_key = head, type(head.max_retries), principal.prefix, principal.label, settings
        if spec is not None and cache_key == cached_key:
            return JobGroup(spec, [])
        new_group = make(head, now_ms, settings)
        if head.run_at is None and new_group == JobGroup(new_group.spec, []):
            cached_key, spec = cache_key, new_group.spec
        return new_group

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
        return [*map(mark_explicit_null, texts)] if NO_PAYLOAD in texts else texts

    def joined_payloads(self, count: int) -> Iterator[bytes]:
        """Yields the payloads of `count` jobs at a time, for a search."""
        for start in range(0, len(self._payloads), count):
            yield b",".join(self._payloads[start : start + count])

    def as_requests(self) -> list[JobRequest]:
        return [replace(self.head, payload=payload) for payload in self._payloads]


def take_homogeneous(
    grouped: GroupedBatch, requests: Requests | CompactBatch, bytes_max: int
) -> Yielding[tuple[Requests, list[bytes] | None]]:
    """Moves the jobs' keys and notes to `grouped`. Returns the requests, with errors in place of
    invalid ones. If the batch is homogeneous, also returns its payloads, and only the first request
    counts."""
    errors: dict[int, ProblemError] = {}
    if isinstance(requests, CompactBatch):
        heads = [requests.head]
        if has_side_table_fields(requests.head):
            shared = yield from take_keys_and_notes(heads, errors)
            if errors:
                return [errors[0]] * len(requests), None
            grouped.keys = dict.fromkeys(range(len(requests)), shared[0]) if shared else {}
        is_plain = are_fast_decoded(heads) and requests.head.unique_key is None
        texts = requests.texts(bytes_max) if is_plain else None
        return (requests.as_requests() if texts is None else heads), texts
    if (texts := take_payloads(requests, bytes_max)) is not None:
        return requests, texts
    grouped.keys = yield from take_keys_and_notes(requests, errors)
    if errors:
        return [errors.get(position, each) for position, each in enumerate(requests)], None
    return requests, take_payloads(requests, bytes_max) if grouped.keys else None


def take_payloads(requests: Requests, bytes_max: int) -> list[bytes] | None:
    """Removes and returns the payloads of a homogeneous batch. Returns None and changes nothing if
    any job must be checked individually, which takes three times as long."""
    if not are_fast_decoded(requests):
        return None
    jobs = cast(list[Any], requests)
    head = jobs[0]
    if head.name != jobs[-1].name or head.unique_key is not None or has_side_table_fields(head):
        return None
    payloads = [job.payload for job in jobs]
    try:
        texts = SEPARATOR.join(payloads).split(SEPARATOR)  # twice as fast as `bytes` on each
    except TypeError:
        return None  # some have no payload
    if len(texts) != len(jobs) or NO_PAYLOAD in texts or max(map(len, texts)) > bytes_max:
        return None
    for job in jobs:
        job.payload = UNSET
    if jobs.count(head) == len(jobs):
        return texts
    for job, payload in zip(jobs, payloads, strict=True):
        job.payload = payload
    return None
