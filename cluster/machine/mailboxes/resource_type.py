"""The command that sends a message, and the declaration of mailboxes."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_16, LEVEL_19
from cluster.machine.base.reducer_registry import tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Id, Ms
from cluster.machine.command_results import Rejected
from cluster.machine.durable.step_journal import EventName, StepValueBytes
from cluster.machine.jobs.description_and_metadata import NoteText
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.jobs.links.commands import LinkedGroup
from cluster.machine.mailboxes.senders_job import SendersJob
from cluster.machine.mailboxes.table import STATE_NAMES_MAX, Mailboxes, Message

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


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


MAILBOX_TYPE = ResourceType(
    name="mailbox",
    level=LEVEL_12,
    later={
        LEVEL_16: ("SendMessage.sent_by", "Message.sent_by"),
        LEVEL_19: (
            "SendMessage.senders_job",
            "Message.follows_key",
            "Message.job",
            "Mailbox.has_received",
            "Mailbox.last_job",
            "Mailbox.moved_to",
            "SendMessage.payload_types",
            "Message.payload_types",
            "Message.reply_types",
            "Published.payload_types",
        ),
    },
    counts_as="mailboxes",
    tables=(Mailboxes,),
    commands=(SendMessage,),
    refusals={
        Rejected.MAILBOX_CLOSED: (
            "mailbox_closed",
            "The function has closed its mailbox, or is cleaning up after a cancellation. The "
            "message was not stored.",
        ),
        Rejected.MAILBOX_FULL: ("mailbox_full", "The mailbox of this job is full."),
        Rejected.LACKS_TYPES: (
            "feature_level",
            "The job runs on a worker that cannot restore the types of this message. Upgrade that "
            "worker, or send only JSON's own types.",
        ),
        Rejected.TOO_MANY_STATES: (
            "conflict",
            f"A function may publish under {STATE_NAMES_MAX} names. Publish a dict under one name.",
        ),
        Rejected.MAILBOXES_FULL: ("mailbox_full", "The cluster has no room for more messages."),
    },
)


@tenant_deletion(MAILBOX_TYPE)
def _delete_mailbox_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    table, tables = state.tables.mailboxes, state.tables
    for mailbox in [mailbox for mailbox in table.by_job.values() if mailbox.tenant == tenant]:
        # A job that still exists was moved out of the tenant's queues.
        if mailbox.job_id not in tables.jobs:
            table.drop(mailbox)
        yield
