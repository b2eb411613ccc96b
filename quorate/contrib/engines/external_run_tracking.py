"""Records in the cluster when a job's work starts and ends on an external engine, so that another
worker can take over after a crash.

An *incarnation* is one run of the work. It starts when its name is committed, before the engine
receives that name, and finishes when its outcome is saved. If a worker dies, the next worker
continues the same incarnation without using a retry. Once the cluster knows the outcome, a retry
starts the next incarnation. The start and the outcome are saved as steps of a durable function, so
users see them among the job's steps.
"""

import re
import secrets
from datetime import datetime
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from ...application.context import Context
from ...errors import PayloadInvalid
from ...extend import StepRecords, mask_secrets, result_without_secrets
from ...wire import decoders
from ...wire.durable import StepView

LARGE_BYTES = 64 << 10  # The cluster stores smaller outputs itself.
RUN = "run"  # The first part of the step names.
_NAME = re.compile(r"quorate-(\d+)-([0-9a-f]{8})-(\d+)-[0-9a-f]{6}", re.ASCII)


class StartRecord(msgspec.Struct):
    """The record that is saved in the cluster before a run starts on an engine.

    `name` identifies the work, `mark` prefixes the program's messages, and `where` identifies the
    engine.
    """

    name: str
    mark: str
    where: str = ""


class Outcome(msgspec.Struct, omit_defaults=True):
    """The saved outcome of one run on the engine.

    `failures` and `restarts` are the job's counts when the run ended. The job's own counts change
    once the cluster knows the outcome. `retry` is a boolean or a delay in seconds.
    """

    failures: int = 0
    restarts: int = 0
    output: Any = None
    error: str = ""
    error_type: str = ""
    retry: bool | float = True
    postpones: bool = False  # The program asked to be deferred.
    is_outage: bool = False
    keeps_backoff: bool = False  # The delay in `retry` is a minimum.


def job_identity_hash(job_number: int, created_at: datetime | None) -> str:
    """Returns a short hash of a job's id and creation time. It distinguishes jobs with the same id,
    which occur after a restore and in other clusters.
    """
    created = "" if created_at is None else created_at.isoformat()
    return blake2b(f"{job_number} {created}".encode(), digest_size=4).hexdigest()


class Name(NamedTuple):
    """The parsed name of external work. Its random suffix differs if the job is run again."""

    text: str
    job_number: int
    mark: str
    number: int  # The number of the incarnation.

    @classmethod
    def make(cls, job_number: int, mark: str, number: int) -> Name:
        text = f"quorate-{job_number}-{mark}-{number}-{secrets.token_hex(3)}"
        return cls(text, job_number, mark, number)

    @classmethod
    def read(cls, text: str) -> Name | None:
        """Parses the name of external work. Returns None if Quorate did not create the name."""
        parts = _NAME.fullmatch(text)
        return None if parts is None else cls(text, int(parts[1]), parts[2], int(parts[3]))

    def key(self, part: str = "") -> bytes:
        """Returns the name of the step that records the start, or with "end" the outcome."""
        return _key(self.number, part)


class ExternalRun:
    """The current run of a job's work on an engine, or the run that is about to start."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._records = StepRecords(context)
        self._restarts = 0
        self._created_at: datetime | None = None
        self.logged: list[int] = []  # Finished attempts whose log the cluster has stored.
        self.number = 1
        self.begun: StartRecord | None = None
        self.outcome: Outcome | None = None  # Saved, but not yet reported as the job's end.

    @classmethod
    async def of(cls, context: Context) -> ExternalRun:
        incarnation = cls(context)
        steps = await incarnation._read()
        while (start_step := steps.get(_key(incarnation.number))) is not None:
            incarnation.begun = decoders.decode(start_step.result, type=StartRecord)
            end_step = steps.get(_key(incarnation.number, "end"))
            if end_step is None:
                break
            incarnation.outcome = decoders.decode(end_step.result, type=Outcome)
            if incarnation._is_unreported(incarnation.outcome):
                break
            incarnation.number, incarnation.begun, incarnation.outcome = (
                incarnation.number + 1,
                None,
                None,
            )
        return incarnation

    async def _read(self) -> dict[bytes, StepView]:
        response = await self._records.read()
        self._restarts = response.restarts
        self._created_at, self.logged = response.created_at, response.logged
        return {msgspec.json.encode(item.name): item for item in response.items}

    def _is_unreported(self, outcome: Outcome) -> bool:
        reported = outcome.failures, outcome.restarts
        return not outcome.postpones and reported == (self._context.failures, self._restarts)

    async def begin(self, where: str) -> StartRecord:
        """Saves the start record in the cluster, before the engine receives the work's name.

        An attempt that adopts existing work saves a step of its own, which counts as progress.
        """
        context = self._context
        if self.begun is None:
            mark = job_identity_hash(context.job_number, self._created_at)
            name = Name.make(context.job_number, mark, self.number)
            self.begun = StartRecord(name.text, f"quorate:{secrets.token_hex(12)}:", where)
            await self._records.save(_step_name(self.number), self.begun)
        else:
            await self._records.save(_step_name(self.number, f"attempt {context.attempt}"), where)
        return self.begun

    async def end(self, outcome: Outcome) -> None:
        """Saves the outcome before the work is removed. A large output is stored externally."""
        self._remove_secrets(outcome)
        outcome.output = await self._records.offload(outcome.output, above_bytes=LARGE_BYTES)
        outcome.failures, outcome.restarts = self._context.failures, self._restarts
        await self._records.save(_step_name(self.number, "end"), outcome)
        self.outcome = outcome

    def _remove_secrets(self, outcome: Outcome) -> None:
        """Masks the outcome's error. A refused output turns the outcome into a final failure."""
        outcome.error = mask_secrets(outcome.error)
        try:
            outcome.output = result_without_secrets(self._context, outcome.output)
        except PayloadInvalid as error:
            outcome.output = None
            outcome.error = error.message
            outcome.error_type = error.code
            outcome.retry = False


def _step_name(number: int, part: str = "") -> list[str | int]:
    return [RUN, number, part] if part else [RUN, number]


def _key(number: int, part: str = "") -> bytes:
    return msgspec.json.encode(_step_name(number, part))
