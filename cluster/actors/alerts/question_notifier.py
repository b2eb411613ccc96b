"""A leader duty that notifies people of open questions, and reminds them until somebody answers.

The log entry that creates a notification job also records the notification, so the next leader does
not repeat it.
"""

from itertools import islice
from typing import Any, NamedTuple

import msgspec

from cluster.actors.actor import Actor
from cluster.actors.alerts.incident_commands import NOTIFICATION_SPEC
from cluster.actors.alerts.notification_formats import iso_timestamp
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.payloads.tenant_key_cache import DataKeys
from cluster.actors.proposals.proposer import Proposer
from cluster.clock import Clock
from cluster.machine.reducers.durable.views import questions
from cluster.machine.stored.durable.commands import TellQuestion
from cluster.machine.stored.durable.rows import Question
from cluster.machine.stored.jobs.rows import JobGroup
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.raft_state import RaftState

CHECK_INTERVAL_S = 1.0
QUESTIONS_PER_CHECK = 500  # Questions per check. The rest wait for the next check.


class QuestionNotifier(Actor):
    name = "questions"

    def __init__(self, raft: RaftState, proposer: Proposer, clock: Clock) -> None:
        super().__init__()
        self._raft = raft
        self._proposer = proposer
        self._clock = clock

    async def on_start(self) -> None:
        self._schedule_check()

    def _schedule_check(self) -> None:
        self._call_in(CHECK_INTERVAL_S, self.tell, "check")

    async def receive(self, message: Any) -> None:
        try:
            await self._notify_due()
        except NotLeader, OutcomeUnknown, Overloaded:
            pass  # The next check finds out whether the proposal was committed.
        finally:
            self._schedule_check()

    async def _notify_due(self) -> None:
        table = questions(self._raft.state)
        now_ms = max(self._clock.now_ms(), self._raft.state.now_ms)
        due = islice(table.to_notify.irange(maximum=(now_ms + 1,)), QUESTIONS_PER_CHECK)
        if reminders := [
            self._command_for(table.open[question_id], now_ms) for _, question_id in due
        ]:
            await self._proposer.propose_all(reminders)

    def _command_for(self, row: Question, now_ms: int) -> TellQuestion:
        """Build the command for a question that is due. It creates no notification if the previous
        one is still unsent, or if it would be a reminder while notifications are paused."""
        tables = self._raft.state.tables
        next_ms = now_ms + row.remind_ms if row.remind_ms else 0
        if row.due_ms and next_ms >= row.due_ms:
            next_ms = 0
        is_paused = row.notifications and any(tables.controls.pauses(*NOTIFICATION_LANE))
        if is_paused or tables.jobs.get(row.message) or row.to not in tables.channels.by_name:
            return TellQuestion(row.id, row.notifications, next_ms)
        payload = msgspec.json.encode(
            {"channel": row.to, "event": QUESTION_EVENT, "question": row.id}
        )
        return TellQuestion(
            row.id, row.notifications, next_ms, JobGroup(NOTIFICATION_SPEC, [payload])
        )


# -- question messages -----------------------------------------------------------------------------
# Builds the notification for a durable function's question: its text, note and answer link.

QUESTION_EVENT = "question"  # The `event` in the payload of a question's notification job.


class QuestionMessage(NamedTuple):
    """The notification for a question, with the same interface as `IncidentMessage`. Opening the
    link changes nothing, because mail scanners open links too."""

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
        until = f", until {iso_timestamp(self.due_ms)}" if self.due_ms else ""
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
            "due_at": iso_timestamp(self.due_ms) if self.due_ms else None,
        }


def question_message(
    row: Question, job_id: int, cluster: str, data_keys: DataKeys
) -> QuestionMessage:
    """Build the notification for a question. Raises DataKeyMissing if the question is encrypted
    with a key that this node lacks."""
    text, note, secret = row.text, row.note, row.secret
    if data_keys.is_on:
        text, note, secret = map(data_keys.decrypt_text, (text, note, secret))
    return QuestionMessage(
        id=f"msg_{row.asked_ms}_{job_id}",
        question=text,
        note=note,
        link=f"{cluster}/answer/{row.id}-{secret}",
        question_id=row.id,
        due_ms=row.due_ms,
        is_reminder=row.notifications > 1,
    )
