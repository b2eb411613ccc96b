"""The command that imports lost work, and the stored forms that it carries."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.command_results import Done
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.stored.durable.commands import AnswerQuestion
from cluster.machine.stored.durable.rows import Called, Declaration, Function, Question
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SUPERSEDING_POLICIES
from cluster.machine.stored.jobs.dead_letter_rows import DeadColumns, DeadJob, decode_dead_letters
from cluster.machine.stored.jobs.rows import Checkpoint, Dependency, Needs, SpentByJob
from cluster.machine.stored.jobs.tables.keys import KeyRecord
from cluster.machine.stored.jobs.tables.links import Callbacks, Dependents
from cluster.machine.stored.locks.tables.lock_holders import LockHolder
from cluster.machine.stored.mailboxes.rows import Mailbox, Message
from cluster.machine.stored.tenants.rows import PayloadKey
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.stored.workflows.tables.item_results import ResultPage

ITEMS_MAX = 200
ID_MAX = 1 << 52


class Origin(Struct, array_like=True, frozen=True, gc=False):
    """Where an item comes from.

    `request_key` is the idempotency key of the request that created the item, and `position` is the
    item's place among the ids in the response. `parent_id` is the lost job or workflow for which
    the cluster created the item.
    """

    id: Annotated[int, Meta(ge=1, le=ID_MAX)]
    queue: str
    request_key: str = ""
    position: Count = 0
    parent_id: Id = 0


class Predecessor(Struct, array_like=True, frozen=True, gc=False):
    """A replicated job that had the unique key of a lost job before it.

    `checksum` is that of its payload, or None if the payload may have changed in the lost entries.
    If `is_obsolete`, the job had ended, and had started no work that only its next run brings back.
    """

    id: Id
    checksum: int | None
    is_obsolete: bool


class StoredJob(Struct, array_like=True, gc=False, tag=0):
    """A live or finished job with its rows in the side tables.

    * `columns`: the job alone, in the format of dead letters.
    * `on_conflict`: the policy with which it was submitted.
    * `is_recipient`: it was submitted together with a message.
    * `replaces`: the id and the payload's checksum of a replicated job with the same unique key
      that the old primary had cancelled.
    * `follows`: the last replicated jobs with the key, oldest first. A finished job has them only
      if no later lost job with the key has run or will run.
    * `other_keys`: the idempotency keys of further requests that were answered with this job.
    * `overwritten`: the idempotency keys and positions of the earlier submissions of its unique
      key, whose payloads it replaces.
    * `key_expires_ms`: until when a finished job holds its unique key.
    * `is_rerun`: the job had finished, and the operator wants it to run again.
    * `superseded_by`: a newer job with the same key, which the leader has found. None means that
      the history may have dropped such a job.
    * `holder`: what a function had retained.
    """

    origin: Origin
    columns: DeadColumns
    needs: Needs = Needs()
    output: bytes | None = None
    waits_for: Dependents | None = None
    callbacks: Callbacks | None = None
    checkpoint: Checkpoint | None = None
    spent: SpentByJob | None = None
    function: Function | None = None
    declaration: Declaration | None = None
    calls: dict[int, Called] = {}
    questions: list[Question] = []
    mailbox: Mailbox | None = None
    on_conflict: Count = 0
    is_recipient: bool = False
    replaces: tuple[int, int] | None = None
    key_expires_ms: Ms = 0
    is_rerun: bool = False
    superseded_by: Id | None = 0
    follows: list[Predecessor] = []
    other_keys: list[str] = []
    overwritten: list[tuple[str, Count]] = []
    holder: LockHolder | None = None
    output_types: str = ""

    def __post_init__(self) -> None:
        rows = (self.checkpoint, self.function, self.declaration, self.mailbox, *self.questions)
        try:
            job = self.letter().job
        except IndexError as error:
            raise ValueError("the columns of a stored job are incomplete") from error
        if {job.id, *(row.job_id for row in rows if row is not None)} != {self.origin.id}:
            raise ValueError("a stored job has rows of another job")
        if job.spec_row.spec.queue != self.origin.queue or job.state not in lifecycle.STATUS:
            raise ValueError("a stored job has a wrong queue or state")

    @property
    def is_replaceable(self) -> bool:
        """Whether only the newest submission of the job's unique key has to run."""
        overwrites = self.on_conflict in SUPERSEDING_POLICIES
        return overwrites and not self.is_recipient

    @property
    def created_ms(self) -> int:
        return self.letter().job.created_ms

    def overwritten_requests(self) -> list[Origin]:
        return [Origin(self.origin.id, "", *request) for request in self.overwritten]

    def letter(self) -> DeadJob:
        """Decode the job into a new row."""
        (letter,) = decode_dead_letters(self.columns)
        return letter


class StoredWorkflow(Struct, array_like=True, gc=False, tag=1):
    """A workflow with the progress of its steps. Its jobs follow as items of their own.
    `superseded_by` is a copy that an operator has submitted, which the leader has found."""

    origin: Origin
    row: Workflow
    is_rerun: bool = False
    results: list[ResultPage] = []
    superseded_by: Id = 0

    def __post_init__(self) -> None:
        ids = {self.row.id, *(page.workflow_id for page in self.results)}
        if ids != {self.origin.id} or len(self.row.plans) != len(self.row.steps):
            raise ValueError("a stored workflow has a wrong id or number of steps")

    @property
    def created_ms(self) -> int:
        return self.row.created_ms


class StoredMessage(Struct, array_like=True, gc=False, tag=2):
    """A message as it was sent. If `is_job_lost`, the recipient is an item too, and its mailbox or
    its steps already contain the message."""

    origin: Origin
    job_id: Id
    message: Message
    is_job_lost: bool = False


Item = StoredJob | StoredWorkflow | StoredMessage


class ImportLost(Struct, array_like=True, frozen=True, gc=False, tag=320):
    """Import lost work. The result is `Imported`.

    * `first_lost_id`: both generations know the jobs with lower ids.
    * `cut_ms`, `lost_ms`: the times of the first and the last lost log entry.
    * `requests`: the stored responses of the items' idempotency keys.
    * `tenants`, `payload_keys`: the items' tenants and their wrapped data keys.
    * `ended`: the outcomes of finished jobs that the items depend on. The leader supplies them.
    """

    items: Annotated[list[Item], Meta(max_length=ITEMS_MAX)]
    first_lost_id: Id
    cut_ms: Ms
    lost_ms: Ms
    requests: dict[str, KeyRecord] = {}
    tenants: tuple[str, ...] = ()
    payload_keys: tuple[PayloadKey, ...] = ()
    ended: tuple[Dependency, ...] = ()


class LostEvent(Struct, array_like=True, frozen=True, gc=False, tag=0):
    """An event as it was sent. `owner` is the tenant whose data key applies to it."""

    id: str
    owner: str
    sent_ms: Ms
    event: PublishEvent

    @property
    def name(self) -> str:
        return self.event.name


class LostAnswer(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """The answer to a question of the job `job_id`. `name` is that job's queue."""

    id: str
    owner: str
    sent_ms: Ms
    answer: AnswerQuestion
    job_id: Id
    name: str


Signal = LostEvent | LostAnswer


class ImportSignals(ImportLost, array_like=True, frozen=True, gc=False, tag=396):
    """Deliver lost events and answers, each at most once. `items` is empty. The result is
    `Imported`, in which a signal's outcome is 0 or the name of a refusal."""

    signals: Annotated[list[Signal], Meta(max_length=ITEMS_MAX)] = []


class Imported(Done, array_like=True, frozen=True, gc=False):
    """The result of an import. An item's outcome is the id that stands for it, or the name of a
    refusal. `new_ids` are the items that this command has added."""

    outcomes: list[int | str]
    new_ids: list[int]
