"""Declares the tables and commands of mailboxes."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_16, LEVEL_19
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.mailboxes.commands import SendMessage
from cluster.machine.stored.mailboxes.tables import STATE_NAMES_MAX, Mailboxes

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
