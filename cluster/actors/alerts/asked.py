"""What people are sent of a question: the text, what they should know, and a link to answer by."""

from __future__ import annotations

from typing import Any, NamedTuple

from cluster.actors.alerts.messages import iso
from cluster.actors.payloads.data_keys import DataKeys
from cluster.machine.durable.questions import Question

EVENT = "question"  # of the jobs that bring it to a channel


class AskedMessage(NamedTuple):
    """As `Message`, of which senders ask the same. Opening the link changes nothing: programs that
    look at mails do so, too."""

    id: str
    question: str
    note: str
    link: str
    question_id: int
    due_ms: int
    is_reminder: bool

    @property
    def at_ms(self) -> int:
        return 0  # now

    @property
    def title(self) -> str:
        return f"{'Reminder' if self.is_reminder else 'Question'}: {self.question}"

    @property
    def text(self) -> str:
        until = f", until {iso(self.due_ms)}" if self.due_ms else ""
        answer = f"Answer here{until}: {self.link}"
        return "\n\n".join(filter(None, (self.title, self.note, answer)))

    @property
    def kind(self) -> str:
        return f"question.{'reminder' if self.is_reminder else 'asked'}"

    @property
    def data(self) -> dict[str, Any]:
        return {
            "question": str(self.question_id),
            "text": self.question,
            "note": self.note or None,
            "link": self.link,
            "due_at": iso(self.due_ms) if self.due_ms else None,
        }


def message_of(row: Question, job_id: int, cluster: str, data_keys: DataKeys) -> AskedMessage:
    """Raises KeyMissing where the texts are encrypted with a key that this node lacks."""
    text, note, secret = row.text, row.note, row.secret
    if data_keys.is_on:
        text, note, secret = map(data_keys.opened_text, (text, note, secret))
    return AskedMessage(
        f"msg_{row.asked_ms}_{job_id}", text, note, f"{cluster}/answer/{row.id}-{secret}",
        row.id, row.due_ms, row.told > 1,
    )  # fmt: skip
