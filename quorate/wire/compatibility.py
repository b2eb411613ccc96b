"""The one table of behaviours that differ between applications.

A released program keeps its meaning. So a behaviour on which a correct program could rely changes
only for an application that asks for the change:

* `Scheduler()` behaves as in release 0.2.0.
* `Scheduler(strict=True)` behaves as in release 0.3.0.
* `Scheduler(name=...)` also gets the changes of later releases.

Code never tests `strict` or the name. It asks a row, as in `CHANGED_VALUES.applies_to(mode)`. If a
node needs the answer, the SDK states it in the request. A feature level never decides it.

`docs/tools/compatibility_page.py` writes this table into the manual.
"""

from __future__ import annotations

from typing import Literal, NamedTuple


class Mode(NamedTuple):
    """What an application has asked for."""

    strict: bool = False
    named: bool = False


UNCHANGED = Mode()  # `Scheduler()`, and a client without an application


class Behaviour(NamedTuple):
    """One row of the table. `old` applies unless the application is what `needs` says."""

    subject: str
    needs: Literal["strict", "named"]
    old: str
    new: str

    def applies_to(self, mode: Mode) -> bool:
        """Returns whether an application in this mode gets the new behaviour."""
        return mode.strict if self.needs == "strict" else mode.named


# -- values ----------------------------------------------------------------------------------------

CHANGED_VALUES = Behaviour(
    "A value that would not arrive as it was sent",
    "strict",
    "The SDK warns once, and adds type markers only where older workers ignore them.",
    "The SDK adds every marker that helps, and otherwise raises `PayloadInvalid`.",
)
UNION_RESULTS = Behaviour(
    "The result of a step or task whose annotation is a union of dataclasses",
    "strict",
    "The caller gets plain JSON.",
    "The caller gets the annotated type.",
)

# -- durable functions -----------------------------------------------------------------------------

UNUSABLE_RESULT_TYPES = Behaviour(
    "A step whose result cannot be decoded as its annotation says",
    "strict",
    "The step returns plain JSON, and the worker warns once.",
    "The function gets `StepRefused`.",
)
SKIPPED_STEPS = Behaviour(
    "A replay that skips saved work",
    "strict",
    "The worker warns once. The job stops only if a skipped step has an undo.",
    "The job stops with `ReplayDiverged`.",
)
TRUTH_OF_ANSWERS = Behaviour(
    "`if await ctx.ask(...)` when the answer is No",
    "strict",
    "The answer is true, and the worker warns once.",
    "The job fails.",
)
CANCELLED_FINALLY = Behaviour(
    "A cancellation during a `finally` block that was entered without an exception",
    "strict",
    "The block runs to its end.",
    "The cancellation interrupts the block, except under `ctx.uninterrupted()`.",
)
STEPS_IN_HANDLERS = Behaviour(
    "A step in the `except` or `finally` block of the error that fails a function",
    "strict",
    "The job is retried.",
    "The job is not retried automatically, because the step may have undone earlier work.",
)
REMOVED_PATCHES = Behaviour(
    "Code without a `ctx.patched()` call that a job has already passed",
    "strict",
    "The job continues, and the worker warns once.",
    "The job stops with `ReplayDiverged`.",
)
OWN_WAITS = Behaviour(
    "A function that awaits its own `asyncio.Event` or `Queue` beside a durable wait",
    "strict",
    "The function stays on its worker.",
    "The function is suspended.",
)

# -- workflows and pipelines -----------------------------------------------------------------------

FAILURE_HANDLERS = Behaviour(
    "A step with `after=x.failed`",
    "strict",
    "The step handles the failure, unless it receives the outcome. The SDK warns once.",
    "The step handles the failure only with `handles_failure=True`, or if a join follows it.",
)
DOUBTFUL_STEPS = Behaviour(
    "A step whose declaration cannot work in every run",
    "strict",
    "The SDK warns once.",
    "The declaration raises `TaskDefinitionError`.",
)
MISSING_DATES = Behaviour(
    "The list of a pipeline's dates",
    "strict",
    "The list has only the dates with a run.",
    "The list also has the missing dates, whose ids are `None`.",
)

# -- clients ---------------------------------------------------------------------------------------

SLOW_ANSWERS = Behaviour(
    "A slow answer from a live node, in a web server",
    "strict",
    "The call waits for the answer.",
    "The call raises `OutcomeUnknown` after 2 seconds.",
)
ONE_KEY_FOR_MANY = Behaviour(
    "`task.submit_many(items, key=...)` with different items",
    "strict",
    "All items get that key, and the SDK warns once.",
    "The call is refused.",
)
SHARED_LOCK_OBJECTS = Behaviour(
    "Threads or asyncio tasks that enter one `app.lock(...)` object",
    "strict",
    "A task that a holder starts shares the holder's lock, and the SDK warns once.",
    "They exclude each other.",
)
UNMATCHABLE_RULES = Behaviour(
    "A rule whose event name has more than 128 characters",
    "strict",
    "The rule never starts a job, and the SDK warns once.",
    "The rule is refused.",
)

# -- tenants ---------------------------------------------------------------------------------------

TENANT_OF_A_JOB = Behaviour(
    "The submissions, keys, events and locks of a tenant's job on a shared worker",
    "strict",
    "They keep their names, and the worker warns once.",
    "They belong to the job's tenant.",
)
CALLS_OUTSIDE_JOBS = Behaviour(
    "A submission that a shared worker makes outside any job",
    "strict",
    "It has no tenant, and the worker warns once.",
    "It is refused, except under `outside_tenant()`.",
)

BEHAVIOURS = tuple(row for row in [*globals().values()] if isinstance(row, Behaviour))
