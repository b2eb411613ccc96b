"""The commands for mailboxes."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Id, Ms
from cluster.machine.stored.durable.rows import EventName, StepValueBytes
from cluster.machine.stored.jobs.rows import KeySet, LinkedGroup, NoteText
from cluster.machine.stored.mailboxes.rows import Message, SendersJob


class SendMessage(Struct, array_like=True, frozen=True, gc=False, tag=240):
    """Put a message into the mailbox of `job_id`, or of the only job of `groups`. That job is
    created, with `keys` and `notes`, unless another job has its unique key. `queue` is the one for
    which the payload was encrypted. The message keeps `senders_job` while it is unread.

    The result is `Submitted` with the ids of the job and of the message. Its `count` is 1 if the
    job is new."""

    job_id: Id
    queue: str
    topic: EventName
    payload: StepValueBytes
    expects_reply: bool = False
    request_key: str = ""
    fingerprint: Id = 0
    request_ttl_ms: Ms = 0
    groups: Annotated[list[LinkedGroup], Meta(max_length=1)] = []
    keys: KeySet | None = None
    notes: NoteText = b""
    sent_by: str = ""
    senders_job: SendersJob | None = None
    payload_types: str = ""

    def message(self, message_id: int, now_ms: int) -> Message:
        return Message(
            message_id,
            self.topic,
            self.payload,
            self.expects_reply,
            now_ms,
            sent_by=self.sent_by,
            follows_key=self.senders_job is not None,
            job=self.senders_job,
            payload_types=self.payload_types,
        )
