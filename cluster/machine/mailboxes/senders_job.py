"""The job that a submit-or-send request carries, in the form in which a mailbox stores it."""

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.jobs.description_and_metadata import NoteText
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.jobs.links.commands import LinkedGroup


class SendersJob(Struct, array_like=True, frozen=True, gc=False):
    """The job to submit if the message's recipient completes without reading it.

    `options` has the unique key, and an empty placeholder for `payload`, which may be on disk. Its
    times are only those that the sender gave as dates. The three durations count from the job's
    submission, except that the queue timeout counts from when the job is due. `options_bytes` is
    the leader's estimate of the size of `options`, `keys` and `notes`.
    """

    options: LinkedGroup
    payload: ColdBytes
    keys: KeySet | None = None
    notes: NoteText = b""
    options_bytes: Count = 0
    delay_ms: Ms = 0
    queue_timeout_ms: Ms = 0
    total_timeout_ms: Ms = 0

    @property
    def size(self) -> int:
        return len(self.payload) + self.options_bytes

    def group_at(self, now_ms: int) -> LinkedGroup:
        """Return the group that the sender's request would become at this time."""
        group = replace(self.options, payloads=[bytes(self.payload)])
        if self.delay_ms:
            group = replace(group, run_at_ms=now_ms + self.delay_ms)
        if self.queue_timeout_ms:
            due_ms = max(group.run_at_ms, now_ms)
            group = replace(group, expires_at_ms=due_ms + self.queue_timeout_ms)
        if self.total_timeout_ms:
            group = replace(group, deadline_ms=now_ms + self.total_timeout_ms)
        return group
