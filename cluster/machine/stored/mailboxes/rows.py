"""The stored values of mailboxes."""

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.jobs.rows import KeySet, LinkedGroup, NoteText

ROW_BYTES = 300  # overhead of a mailbox, message or published value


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


class Message(Struct, array_like=True, frozen=True, gc=False):
    """A message to a durable function. Its `id` comes from the sequence of job ids. If
    `is_rejected` is true, `reply` holds the reason. `follows_key` marks a message from
    submit-or-send, which has its sender's `job` until it is received; see `handover`."""

    id: int
    topic: str
    payload: ColdBytes
    expects_reply: bool
    sent_ms: int
    received_ms: int = 0
    replied_ms: int = 0
    reply: ColdBytes = b""
    is_rejected: bool = False
    sent_by: str = ""
    follows_key: bool = False
    job: SendersJob | None = None
    payload_types: str = ""  # See `Record.types`.
    reply_types: str = ""

    @property
    def size(self) -> int:
        texts = len(self.topic) + len(self.payload) + len(self.reply)
        types = len(self.payload_types) + len(self.reply_types)
        return texts + types + size_of_job(self.job) + ROW_BYTES


class Published(Struct, array_like=True, frozen=True, gc=False):
    """A named value that a function has published for others to read."""

    name: str
    payload: ColdBytes
    at_ms: int
    payload_types: str = ""

    @property
    def size(self) -> int:
        return len(self.name) + len(self.payload) + len(self.payload_types) + ROW_BYTES


class Mailbox(Struct, array_like=True, gc=False):
    """The messages and the published state of one job.

    `queue` is the job's queue when the mailbox was created, and `tenant` owns that queue. If
    `is_closed` is true, the function takes no more messages. `expires_ms` is 0 while the job is
    live or a dead letter. An undo can restore a finished job; see `delivery.mailbox_of`.

    `unclaimed` are the messages that reached only cancelled receives of `unclaimed_attempt`. They
    become unread when that attempt ends the job or restarts the function. Any earlier, a replay
    could find them both in its records and in the mailbox.

    `has_received` is true once a restart of the function may have dropped received messages.
    `last_job` is the sender's job of the last received message that had one. It stands in for the
    job of a message that becomes unread again. `moved_to` is the job that got the unread messages
    when this job completed.

    Invariant: `unread` is ordered by id.
    """

    job_id: int
    queue: str
    tenant: str
    unread: dict[int, Message]
    received: dict[int, Message]
    published: dict[str, Published]
    is_closed: bool = False
    expires_ms: int = 0
    size: int = ROW_BYTES
    unclaimed: tuple[int, ...] = ()
    unclaimed_attempt: int = 0
    has_received: bool = False
    last_job: SendersJob | None = None
    moved_to: int = 0

    def find(self, message_id: int) -> Message | None:
        return self.unread.get(message_id) or self.received.get(message_id)

    def senders_jobs(self) -> list[SendersJob]:
        jobs = (self.last_job, *(each.job for each in self.unread.values()))
        return [each for each in jobs if each is not None]


def size_of_job(job: SendersJob | None) -> int:
    return 0 if job is None else job.size
