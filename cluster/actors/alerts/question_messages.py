"""Builds the notification for a durable function's question: its text, note and answer link."""

from __future__ import annotations

from typing import Any, NamedTuple

from cluster.actors.alerts.notification_formats import iso
from cluster.actors.payloads.tenant_key_cache import DataKeys
from cluster.machine.durable.questions import Question

EVENT = "question"  # The `event` in the payload of a question's notification job.


class AskedMessage(NamedTuple):
    """The notification for a question, with the same interface as `Message`. Opening the link
    changes nothing, because mail scanners open links too."""

    id: str
    question: str
    note: str
    link: str
    question_id: int
    due_ms: int
    is_reminder: bool

    @property
    def at_ms(self) -> int:
        return 0  # The sender uses the current time.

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
    """Build the notification for a question. Raises KeyMissing if the question is encrypted with a
    key that this node lacks."""
    text, note, secret = row.text, row.note, row.secret
    if data_keys.is_on:
        text, note, secret = map(data_keys.opened_text, (text, note, secret))
    return AskedMessage(
        f"msg_{row.asked_ms}_{job_id}", text, note, f"{cluster}/answer/{row.id}-{secret}",
        row.id, row.due_ms, row.told > 1,
    )  # fmt: skip
