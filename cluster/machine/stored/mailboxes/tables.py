"""The table of mailboxes, and their retention after a job ends. Payloads are JSON text, possibly in
encrypted envelopes.

Beyond the limit for ended jobs, the tenant that uses the most space loses its oldest mailboxes, and
those with unread messages go last. Replies and published state may use twice the limits, so that a
full mailbox does not block the function.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import WarmRows
from cluster.machine.base.snapshot_record_splitting import (
    RECORD_BYTES_TARGET,
    DictRecords,
    RecordsInParts,
    chunks_by_weight,
    encoded_rows,
)
from cluster.machine.base.tenant_row_quotas import TenantUsage
from cluster.machine.stored.durable.rows import COMPLETED, Record
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.jobs.tables.watchers import WatcherIndex
from cluster.machine.stored.mailboxes.rows import (
    ROW_BYTES,
    Mailbox,
    Message,
    Published,
    SendersJob,
    size_of_job,
)

TOPIC_PREFIX = "\x1e"  # marks a topic in `Wait.events`; never part of an event name
WATCHER = "mailboxes"
PREFIX = "m:"  # marks mailboxes among the expiry timer keys

BYTES_MAX = 256 << 20  # the mailboxes of all live jobs and dead letters together
BYTES_SHARE = 4 << 20  # guaranteed to each tenant, whatever the others use
MAILBOX_BYTES_MAX = 32 << 20
# Replies and state may use this multiple of each limit, so that senders who have filled a mailbox
# cannot keep its function from working through it.
HEADROOM_FACTOR = 2
UNREAD_MAX = 10_000  # per mailbox
STATE_NAMES_MAX = 100  # per mailbox
ENDED_KEPT_MS = 3 * 86_400_000
# How long a restarted function keeps received messages whose senders may still ask for the reply.
REPLIED_KEPT_MS, UNANSWERED_KEPT_MS = 600_000, 86_400_000


class Mailboxes:
    """The table of mailboxes. A job gets a row with its first message, or when its function first
    uses the mailbox."""

    section = "mailboxes"
    record = list[Mailbox]

    def __init__(self, watched: WatcherIndex) -> None:
        self.by_job: dict[int, Mailbox] = {}
        self.live_bytes, self.ended_bytes = TenantUsage(), TenantUsage()
        # The retired mailboxes of each tenant, in eviction order.
        self._ended: dict[str, SortedList] = {}
        self._watched = watched
        self.warm = WarmRows()  # shared with `Tables`

    def __len__(self) -> int:
        return len(self.by_job)

    def records_in_parts(self) -> RecordsInParts:
        return DictRecords([self.by_job], _records_of)

    def records(self) -> Iterator[list[Mailbox]]:
        return chunks_by_weight(self.by_job.values(), _weight)

    def load(self, record: list[Mailbox]) -> None:
        for mailbox in record:
            if (first := self.by_job.get(mailbox.job_id)) is None:
                self.put(mailbox)
                continue
            first.unread |= mailbox.unread
            first.received |= mailbox.received
            first.published |= mailbox.published
            self.warm.mailboxes.add(mailbox.job_id)

    def expiries(self) -> Iterator[tuple[str, int]]:
        ended = (mailbox for mailbox in self.by_job.values() if mailbox.expires_ms)
        return ((f"{PREFIX}{mailbox.job_id}", mailbox.expires_ms) for mailbox in ended)

    def put(self, mailbox: Mailbox) -> None:
        """Adds a mailbox that is not in the table."""
        self.by_job[mailbox.job_id] = mailbox
        self.warm.mailboxes.add(mailbox.job_id)
        if mailbox.expires_ms:
            self.ended_bytes.add(mailbox.tenant, mailbox.size)
            self._ended.setdefault(mailbox.tenant, SortedList()).add(_eviction_key(mailbox))
        else:
            self.live_bytes.add(mailbox.tenant, mailbox.size)
            self._watched.add(mailbox.job_id, JobWatcher(WATCHER, mailbox.job_id))

    def drop(self, mailbox: Mailbox) -> None:
        del self.by_job[mailbox.job_id]
        if mailbox.expires_ms:
            self.ended_bytes.add(mailbox.tenant, -mailbox.size)
            self._ended[mailbox.tenant].remove(_eviction_key(mailbox))
            if not self._ended[mailbox.tenant]:
                del self._ended[mailbox.tenant]
        else:
            self.live_bytes.add(mailbox.tenant, -mailbox.size)
            self._watched.drop(mailbox.job_id, JobWatcher(WATCHER, mailbox.job_id))

    def set_expiry(self, mailbox: Mailbox, expires_ms: int) -> None:
        """Set when a mailbox is deleted. 0 makes it the mailbox of a live job again."""
        self.drop(mailbox)
        mailbox.expires_ms = expires_ms
        self.put(mailbox)

    def grow(self, mailbox: Mailbox, size: int) -> None:
        """Account for a change in size. Invariant: only the mailboxes of live jobs change."""
        mailbox.size += size
        self.warm.mailboxes.add(mailbox.job_id)
        self.live_bytes.add(mailbox.tenant, size)

    def add_unread(self, mailbox: Mailbox, messages: Sequence[Message]) -> None:
        """Add messages, which are ordered by id, to the mailbox of a live job."""
        are_last = next(reversed(mailbox.unread), 0) < messages[0].id
        mailbox.unread.update({each.id: each for each in messages})
        if not are_last:
            mailbox.unread = dict(sorted(mailbox.unread.items()))
        self.grow(mailbox, _weight(messages))

    def remove_unread(self, mailbox: Mailbox, messages: Sequence[Message]) -> None:
        self.grow(mailbox, -_weight([mailbox.unread.pop(each.id) for each in messages]))

    def mark_received(self, mailbox: Mailbox, message: Message, at_ms: int) -> None:
        """Mark an unread message as received. Only the last sender's job is kept, so that a long
        conversation does not fill the mailbox with copies of it."""
        del mailbox.unread[message.id]
        mailbox.received[message.id] = replace(message, received_ms=max(at_ms, 1), job=None)
        self.warm.mailboxes.add(mailbox.job_id)  # The spiller may be writing the replaced row.
        if message.job is not None:
            self.grow(mailbox, -message.job.size)
            self.set_last_job(mailbox, message.job)

    def set_last_job(self, mailbox: Mailbox, job: SendersJob | None) -> None:
        self.grow(mailbox, size_of_job(job) - size_of_job(mailbox.last_job))
        mailbox.last_job = job

    def find_message(self, job_id: int, message_id: int) -> tuple[Mailbox, Message] | None:
        """Find a message that was sent to this job, even if it has moved to a later job."""
        visited: set[int] = set()
        while job_id not in visited and (mailbox := self.by_job.get(job_id)) is not None:
            if (message := mailbox.find(message_id)) is not None:
                return mailbox, message
            visited.add(job_id)
            job_id = mailbox.moved_to
        return None

    def next_to_evict(self) -> Mailbox:
        """Return the mailbox to evict: the oldest retired one of the tenant that uses the most
        bytes. Mailboxes with unread messages come last."""
        *_, job_id = self._ended[self.ended_bytes.largest()][0]
        return self.by_job[job_id]

    def reactivate(self, job_id: int, records: Sequence[Record]) -> None:
        """Reactivate the mailbox of a job that an undo has restored with these records. If a retry
        from a step was undone, the messages that the retry made unread count as received again."""
        if (mailbox := self.by_job.get(job_id)) is None:
            return
        self.set_expiry(mailbox, 0)
        for record in records:
            if record.event.startswith(TOPIC_PREFIX) and record.event_number in mailbox.unread:
                self.mark_received(mailbox, mailbox.unread[record.event_number], record.at_ms)

    def rewind(self, job_id: int, records: Sequence[Record], keep_mask: Sequence[bool]) -> None:
        """Prepare a retry with only the `keep_mask` records: the other records' messages become
        unread."""
        if (mailbox := self.by_job.get(job_id)) is None:
            return
        dropped = [each for each, is_kept in zip(records, keep_mask, strict=True) if not is_kept]
        self.mark_unread(
            job_id, [each.event_number for each in dropped if each.event.startswith(TOPIC_PREFIX)]
        )
        if any(each.kind == COMPLETED for each in dropped):
            mailbox.is_closed = False  # The step that closed the mailbox may have been dropped.

    def release_unclaimed(self, mailbox: Mailbox, attempt: int) -> None:
        """Make unclaimed messages unread once this attempt has ended or restarted the function."""
        unclaimed, mailbox.unclaimed = mailbox.unclaimed, ()
        if attempt == mailbox.unclaimed_attempt:
            self.mark_unread(mailbox.job_id, unclaimed)

    def mark_unread(self, job_id: int, message_ids: Sequence[int]) -> None:
        """Mark these received messages as unread again."""
        mailbox = self.by_job.get(job_id)
        if mailbox is None or not message_ids:
            return
        if mailbox.expires_ms:
            self.set_expiry(mailbox, 0)
        for message_id in message_ids:
            if (old := mailbox.received.pop(message_id, None)) is not None:
                new = replace(
                    old, received_ms=0, replied_ms=0, reply=b"", reply_types="", is_rejected=False
                )
                mailbox.unread[message_id] = new
                self.grow(mailbox, new.size - old.size)
        mailbox.unread = dict(sorted(mailbox.unread.items()))

    def set_back(self, shift: ClockCorrection) -> None:
        for mailbox in [*self.by_job.values()]:
            for messages in (mailbox.unread, mailbox.received):
                messages.update({key: _set_back(each, shift) for key, each in messages.items()})
            for name, each in mailbox.published.items():
                mailbox.published[name] = replace(each, at_ms=shift.correct_past(each.at_ms))
            if mailbox.expires_ms:
                self.set_expiry(
                    mailbox,
                    shift.correct_due(mailbox.expires_ms, mailbox.expires_ms - ENDED_KEPT_MS),
                )

    def check(self) -> None:
        live, ended = TenantUsage(), TenantUsage()
        for job_id, mailbox in self.by_job.items():
            parts = [mailbox.unread, mailbox.received, mailbox.published]
            size = ROW_BYTES + sum([each.size for part in parts for each in part.values()])  # type: ignore[attr-defined]
            size += size_of_job(mailbox.last_job)
            assert mailbox.size == size, f"mailbox {job_id} has a wrong size"
            assert [*mailbox.unread] == sorted(mailbox.unread), f"mailbox {job_id} is out of order"
            assert mailbox.unread.keys().isdisjoint(mailbox.received), (
                "a message is both read and unread"
            )
            (ended if mailbox.expires_ms else live).add(mailbox.tenant, size)
        assert live.by_owner == self.live_bytes.by_owner, "the bytes of live mailboxes are wrong"
        assert ended.by_owner == self.ended_bytes.by_owner, "the bytes of ended mailboxes are wrong"


def _eviction_key(mailbox: Mailbox) -> tuple[bool, int, int]:
    return bool(mailbox.unread), mailbox.expires_ms, mailbox.job_id


def _weight(rows: Sequence[Mailbox | Message | Published]) -> int:
    return sum([row.size for row in rows])


def _records_of(mailboxes: dict[int, Mailbox]) -> Iterable[object]:
    return encoded_rows(chain.from_iterable(map(_snapshot_rows, mailboxes.values())))


def _snapshot_rows(mailbox: Mailbox) -> Iterator[Mailbox]:
    """A snapshot reads and writes each row in memory. So a large mailbox is written empty, and its
    contents follow in further rows with the same job id."""
    if mailbox.size <= RECORD_BYTES_TARGET:
        yield mailbox
        return
    empty = replace(mailbox, unread={}, received={}, published={})
    yield empty
    empty = replace(empty, last_job=None)
    for messages in chunks_by_weight(mailbox.unread.values(), _weight):
        yield replace(empty, unread={each.id: each for each in messages})
    for messages in chunks_by_weight(mailbox.received.values(), _weight):
        yield replace(empty, received={each.id: each for each in messages})
    for values in chunks_by_weight(mailbox.published.values(), _weight):
        yield replace(empty, published={each.name: each for each in values})


def _set_back(message: Message, shift: ClockCorrection) -> Message:
    return replace(
        message,
        sent_ms=shift.correct_past(message.sent_ms),
        received_ms=message.received_ms and shift.correct_past(message.received_ms),
        replied_ms=message.replied_ms and shift.correct_past(message.replied_ms),
    )
