"""Checks that a durable function gives the same result wherever its worker is lost.

The function runs once without interruption, and its store is copied after each saved step. Each
copy is what the next attempt would find if the worker died at that point, so an attempt is made
from each copy. Steps return their recorded results in those attempts, so no step runs twice.
"""

import asyncio
import copy
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Self

from ..application.arguments.fixed_arguments import Past, encode_fixed
from ..application.attempts.exception_reports import exception_message, type_name
from ..application.durable import step_names as names
from ..application.durable.recorded_cancels_and_timeouts import interruption_of
from ..application.durable.step_names import StepNameError
from ..application.durable.step_result_encoding import StepRefused
from ..application.durable.unawaited_calls import NeverAwaited
from ..clients import payloads
from ..errors import ReplayDiverged
from ..wire.durable import MoveAnswer, StepView
from ..wire.moves import AnyMove, CloseMove, LeaveMove
from .memory_mailbox import MemoryMailbox
from .memory_step_store import MemoryStepStore
from .mocked_steps import Diverged, ReplayScript, StepScript
from .run_single_attempt import run_attempt
from .shard_checks import check_shards
from .stub_context import ContextStub, HasLeft, NotDurable
from .user_code_locations import NondeterminismDetector, track_coroutine_origins
lazy from ..application.tasks import Task

# The budget of steps over all replays. A long function is interrupted only at some steps.
STEPS_MAX = 5_000
INTERRUPTIONS_MIN = 20  # The fewest interruptions that are tried, whatever the budget.
END_SECONDS = 10.0  # The timeout of a replay, whose steps take no time.
STAY_SECONDS = 60.0  # The longest wait that an asyncio timeout may keep on the worker.
SHOWN_CHARS = 200


class Outcome(NamedTuple):
    """The result or error of one run of the function. `description` is a phrase for failure
    messages, such as "returns 3"."""

    description: str
    value: Any = None
    error: Exception | None = None


class StepStoreSnapshot(NamedTuple):
    """A copy of the store. `after` names the step that had just been saved."""

    after: bytes
    store: SnapshottingStore


class SnapshottingStore(MemoryStepStore):
    """A store that takes a snapshot of itself after each saved step."""

    def __init__(self) -> None:
        super().__init__()
        self.snapshots: list[StepStoreSnapshot] = []
        self.is_original = True  # False for a copy, which takes no snapshots.

    def copy(self) -> Self:
        clone = copy.copy(self)
        for name, value in vars(self).items():
            if isinstance(value, list | dict):
                setattr(clone, name, value.copy())
        assert isinstance(self.mailbox, MemoryMailbox)
        clone.mailbox = self.mailbox.copy()
        clone._listeners, clone.snapshots, clone.is_original = [], [], False
        return clone

    async def send_move(self, move: AnyMove) -> MoveAnswer:
        answer = await super().send_move(move)
        if self.is_original and not isinstance(move, LeaveMove | CloseMove):
            self.snapshots.append(StepStoreSnapshot(move.name, self.copy()))
        return answer


class InterruptionCheck:
    """Checks that one task with one payload survives interruptions. `stub` is the context of the
    uninterrupted run."""

    def __init__(self, task: Task[Any], raw: bytes, stub: ContextStub, script: StepScript) -> None:
        self._task = task
        self._payload = raw
        self._stub = stub
        self._reference_script = script
        self._finished_steps: list[StepView] = []
        self._expected = Outcome("")

    async def survive(self, events: Iterable[tuple[str, Any]]) -> Outcome:
        """Runs the function, replays it with interruptions, and returns the outcome of the first
        run. Raises NotDurable if an interruption changes the outcome."""
        self._task.signature()
        given_payload = self._payload
        fixer = self._task._fixer
        if fixer is not None and fixer.is_enabled and fixer.is_valid(self._payload):
            fixed = encode_fixed(fixer.fix(self._payload, Past(), is_valid=True))
            self._payload = payloads.with_payload_types(fixed, getattr(given_payload, "types", ""))
        mailbox = self._stub.mailbox
        read_metadata = self._stub.store.read_metadata
        store = self._stub.recorder.store = SnapshottingStore()
        store.read_metadata = read_metadata
        store.mailbox = mailbox
        check_shards(self._task, given_payload, self._stub)
        self._stub.recorder.script = self._reference_script
        for event in events:
            store.send(*event)
        store.snapshots = [StepStoreSnapshot(b"", store.copy())]
        with track_coroutine_origins():
            self._expected = await self._run(self._stub)
            self._finished_steps = store.ended
            if isinstance(
                self._expected.error, StepRefused | ReplayDiverged | StepNameError | NeverAwaited
            ):
                return self._expected  # That error must be fixed first.
            for submitted in self._stub.recorder.submitted if store.ended else ():
                raise NotDurable(
                    f"{submitted} outside any step, so the durable function submits that job "
                    "again each time it resumes: submit it in a step, give it a unique key, or "
                    "use ctx.call"
                )
            for snapshot in _sample_evenly(store.snapshots):
                await self._interrupt(snapshot)
            await self._suspend_at_waits(store.snapshots[0].store)
        return self._expected

    async def _run(self, stub: ContextStub) -> Outcome:
        try:
            value = await run_attempt(self._task, self._payload, stub)
        except NotDurable, HasLeft:
            raise
        except Diverged:
            return Outcome("takes a different path")
        except Exception as error:
            return Outcome(f"raises {type_name(error)}: {exception_message(error)}", error=error)
        return Outcome(f"returns {_truncated(payloads.encode_result(value))}", value)

    def _next_context(self, previous: ContextStub, store: MemoryStepStore) -> ContextStub:
        """Returns the context for the attempt after `previous`, which resumes from the steps in
        `store`."""
        stub = ContextStub(
            previous.job_id,
            attempt=previous.attempt + 1,
            name=previous.name,
            queue=previous.queue,
            failures=previous.failures,
            max_retries=previous.max_retries,
            after=previous,
        )
        recorder = stub.recorder
        recorder.store, recorder.stays_seconds_max = store, STAY_SECONDS
        recorder.script = ReplayScript(self._reference_script, self._finished_steps, store.ended)
        return stub

    async def _interrupt(self, snapshot: StepStoreSnapshot) -> None:
        after = (
            f"after {self._describe_step(snapshot.after)}"
            if snapshot.after
            else "before its first step"
        )
        when = f"when its worker is lost {after}"
        stub = self._next_context(self._stub, snapshot.store.copy())
        outcome = await self._run_with_timeout(stub, when)
        if difference := self._difference(outcome, stub.recorder.script, snapshot.store):
            sources = NondeterminismDetector()
            with sources.watch():
                await self._run_with_timeout(
                    self._next_context(self._stub, snapshot.store.copy()), when
                )
            raise NotDurable(_failure_message(self._task.name, when, difference, sources.found))

    async def _run_with_timeout(self, stub: ContextStub, when: str) -> Outcome:
        try:
            async with asyncio.timeout(END_SECONDS):
                return await self._run(stub)
        except TimeoutError:
            raise NotDurable(
                f"the durable function {self._task.name} does not finish within {END_SECONDS:g} s "
                f"{when}"
            ) from None

    def _difference(
        self, outcome: Outcome, replay_script: StepScript | None, store: MemoryStepStore
    ) -> str:
        """Describes how the replay differed from the uninterrupted run, or returns an empty
        string."""
        assert replay_script is not None
        expected_steps = self._reference_script.asked
        for key, reached in replay_script.asked.items():
            if key not in expected_steps:
                return (
                    f"the replay reaches {names.format_key(key)!r} ({reached.place}), which the "
                    "first run did not"
                )
            for expected, actual in zip(expected_steps[key].what, reached.what, strict=False):
                if None not in (expected, actual) and expected != actual:
                    return (
                        f"{names.format_key(key)!r} ({reached.place}) gets {_truncated(actual)} in "
                        f"the replay, but got {_truncated(expected)} in the first run"
                    )
        for item in store.ended:
            if (key := names.read(item.name)) not in replay_script.asked and interruption_of(
                item
            ) is None:
                return f"the replay skips {self._describe_step(key)}, which the first run completed"
        if outcome.description != self._expected.description:
            return (
                f"the replay {outcome.description}, but the first run {self._expected.description}"
            )
        return ""

    def _describe_step(self, key: bytes) -> str:
        reached = self._reference_script.asked.get(key)
        return repr(names.format_key(key)) + (
            f" ({reached.place})" if reached and reached.place else ""
        )

    async def _suspend_at_waits(self, store: SnapshottingStore) -> None:
        """Suspends and resumes the function at every wait, as a worker does for long waits."""
        store = store.copy()
        store.idle = "leave"
        when, stub = "when it is suspended at each wait", self._stub
        for _ in range(len(self._finished_steps) * 2 + 2):
            stub = self._next_context(stub, store)
            try:
                outcome = await self._run_with_timeout(stub, when)
            except HasLeft:
                store.enter()
                continue
            if difference := self._difference(outcome, stub.recorder.script, store):
                raise NotDurable(_failure_message(self._task.name, when, difference, {}))
            return
        raise NotDurable(f"the durable function {self._task.name} does not finish {when}")


def _sample_evenly(snapshots: Sequence[StepStoreSnapshot]) -> Sequence[StepStoreSnapshot]:
    count = max(STEPS_MAX // len(snapshots), INTERRUPTIONS_MIN)
    if len(snapshots) <= count:
        return snapshots
    return [snapshots[index * len(snapshots) // count] for index in range(count)]


def _truncated(text: bytes | None) -> str:
    decoded = (text or b"").decode()
    return decoded if len(decoded) <= SHOWN_CHARS else f"{decoded[:SHOWN_CHARS]}..."


def _failure_message(name: str, when: str, difference: str, sources: dict[str, str]) -> str:
    message = f"{name} behaves differently {when}: {difference}. "
    if sources:
        calls = ", ".join(f"{place} calls {what}" for place, what in sources.items())
        return (
            f"{message}Code between steps runs again in every attempt, and {calls}: move that "
            "into a step"
        )
    return (
        f"{message}Code between steps runs again in every attempt, so it must not depend on "
        "the clock, on random numbers or on the side effects of steps"
    )
