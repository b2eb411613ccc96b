"""The one table of behaviours that differ between applications.

A released program keeps its meaning. So a behaviour on which a correct program could rely changes
only for an application that asks for the change:

* `Scheduler()` behaves as in release 0.2.0. With QUORATE_BEHAVE_AS=0.3.0, it behaves as the
  `Scheduler()` of release 0.3.0.
* `Scheduler(strict=True)` behaves as in release 0.3.0.
* `Scheduler(name=...)` behaves as in release 0.4.0.

The table is closed: no row is added, removed or changed. A later change of behaviour is the
correction of a wrong result, the removal of a refusal, or has its own option or command.

Code never tests `strict` or the name. It asks a row, as in `CHANGED_VALUES.applies_to(mode)`. If a
node needs the answer, the SDK states it in the request. A feature level never decides it.

`docs/tools/compatibility_page.py` writes this table into the manual.
"""

from __future__ import annotations

import os
from typing import Literal, NamedTuple

from .parsing.env_value_cleanup import strip_quotes

BEHAVE_AS = "QUORATE_BEHAVE_AS"


class Mode(NamedTuple):
    """What an application has asked for."""

    strict: bool = False
    named: bool = False
    release: str = ""  # The value of BEHAVE_AS. A named application has none.


UNCHANGED = Mode()  # `Scheduler()` without BEHAVE_AS


def plain_mode() -> Mode:
    """Returns the mode of `Scheduler()`, and of a client or worker without an application. Raises
    ValueError if BEHAVE_AS has an unknown value."""
    release = strip_quotes(os.environ.get(BEHAVE_AS, ""))
    if release == "0.4.0":  # Its plain `Scheduler()` is that of 0.2.0.
        release = "0.2.0"
    if release not in ("", "0.2.0", "0.3.0"):
        raise ValueError(
            f"{BEHAVE_AS} is {release!r}: set it to 0.3.0 for a plain Scheduler() that was written "
            "for release 0.3.0, or to 0.2.0 for one that was written for any other release"
        )
    return Mode(release=release)


class Behaviour(NamedTuple):
    """One row of the table. `old` applies unless the application is what `needs` says.

    `in_0_3` says that the plain `Scheduler()` of release 0.3.0 had the new behaviour. If it had
    only a part, `part_in_0_3` describes its behaviour instead.
    """

    subject: str
    needs: Literal["strict", "named"]
    old: str
    new: str
    in_0_3: bool = False
    part_in_0_3: str = ""

    def applies_to(self, mode: Mode) -> bool:
        """Returns whether an application in this mode gets the new behaviour."""
        if self.needs == "named":
            return mode.named
        return mode.strict or (self.in_0_3 and mode.release == "0.3.0")

    def applies_in_part_to(self, mode: Mode) -> bool:
        """Returns whether an application in this mode gets at least `part_in_0_3`."""
        return self.applies_to(mode) or (bool(self.part_in_0_3) and mode.release == "0.3.0")


# -- values ----------------------------------------------------------------------------------------

CHANGED_VALUES = Behaviour(
    "A value that would not arrive as it was sent",
    "strict",
    "The SDK warns once, and adds type markers only where older workers ignore them.",
    "The SDK adds every marker that helps, and otherwise raises `PayloadInvalid`.",
)
UNION_RESULTS = Behaviour(
    "A result whose annotation needs a union of dataclasses or of string-like types, or that of a "
    "step with a parameter type under `TYPE_CHECKING`",
    "strict",
    "The caller gets plain JSON, and the worker warns once.",
    "The caller gets the annotated type.",
    in_0_3=True,
)
PARAMETER_CONSTRAINTS = Behaviour(
    "Constraints and validators in `Annotated` or in a pydantic dataclass, such as `Field(gt=0)`",
    "named",
    "They are ignored outside pydantic models, and the SDK warns once.",
    "They apply to arguments, messages and answers.",
)
UNLISTED_CONVERSIONS = Behaviour(
    "A value whose JSON fits another type only by accident, such as `bytes` for a `str`",
    "named",
    "The value is converted, and the SDK warns once.",
    "It counts as a value that would not arrive as it was sent.",
)
MAPPING_ITEMS = Behaviour(
    "A form such as `request.POST`, or another dict whose `items()` differ from its storage",
    "named",
    "The storage arrives, with a list for each field of a form. The SDK warns once.",
    "The items arrive.",
)

# -- attempts --------------------------------------------------------------------------------------

INHERITED_VARIABLES = Behaviour(
    "Context variables that were set before the worker started, such as a pushed Flask context",
    "named",
    "All jobs share their values, and the worker warns once.",
    "A job starts with only the variables that hooks have set.",
)
LEFT_PROCESSES = Behaviour(
    "A process that is still running when the function that started it returns, raises or is "
    "stopped",
    "named",
    "The process keeps running, and the worker warns once. A stopped function ends only a process "
    "that it is waiting for.",
    "The job waits for the process, or ends it if the function has raised or is stopped.",
)
BACKGROUND_PROGRAMS = Behaviour(
    "A program that a `command` without `QUORATE_BACKGROUND` leaves in the background",
    "named",
    "The program is killed when the command exits, and the worker warns once.",
    "The job waits for the program.",
)
EAGER_START_HOOKS = Behaviour(
    "The start and stop hooks of workers and processes under `eager`",
    "named",
    "They do not run, and the test kit warns once.",
    "They run before the test's first job, and at its end.",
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
UNDECLARED_CHANGES = Behaviour(
    "A release that adds, removes or renames a step or wait that a function has passed",
    "named",
    "The replay follows the new code.",
    "The job stays on its version, unless the code declares the change, as with `ctx.added`.",
)
LAST_TIMEOUTS = Behaviour(
    "The `timeout` of an attempt that has completed a step, when the job has no retry left",
    "named",
    "The function runs its clean-up, and the job fails.",
    "The function resumes, as it does with a retry left.",
)
CONTINUED_CALLS = Behaviour(
    "A retry of a function whose call of another durable function has failed",
    "named",
    "The call gets a new job, which repeats completed steps with new keys. The failed job continues"
    " only if an effect is unknown or an undo is unfinished.",
    "The failed job continues, with its completed steps and its keys.",
)
CANCELLED_CALLS = Behaviour(
    "A retry of a function whose failure has cancelled a call that may have left effects",
    "named",
    "The call gets a new job with new keys. The retry needs `--failed-steps` only if the cancelled "
    "job had a `(key used)` record. A try that the cancellation interrupts leaves none.",
    "The retry needs `--failed-steps`.",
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
    "The block runs to its end, and the worker warns once.",
    "The cancellation interrupts the block, except under `ctx.uninterrupted()`.",
    in_0_3=True,
)
DEADLINE_IN_FINALLY = Behaviour(
    "A `total_timeout` that passes during a `finally` block that was entered without an exception, "
    "with `strict`",
    "named",
    "It interrupts the block, like a cancellation.",
    "The block runs to its end.",
)
CANCELLATION_WITHOUT_CLEAN_UP = Behaviour(
    "The cancellation or `total_timeout` of a function without clean-up",
    "strict",
    "The job ends at once, and frees its unique key.",
    "The job ends when a worker has resumed the function.",
    in_0_3=True,
)
STEPS_IN_HANDLERS = Behaviour(
    "A step in the `except` or `finally` block of the error that fails a function",
    "strict",
    "The job is retried, unless a step has an undo. The worker warns once.",
    "The job is not retried automatically, because the step may have undone earlier work.",
    part_in_0_3="As with `strict`, unless the block only saves a value, such as `ctx.now()`, or "
    "has the function's first step.",
)
REMOVED_PATCHES = Behaviour(
    "Code without a `ctx.patched()` call that a job has already passed",
    "strict",
    "The job continues, and the worker warns once.",
    "The job stops with `ReplayDiverged`.",
    in_0_3=True,
)
OWN_WAITS = Behaviour(
    "A function that awaits its own `asyncio.Event` or `Queue` beside a durable wait",
    "strict",
    "The function stays on its worker, which warns once.",
    "The function is suspended.",
    in_0_3=True,
)
LIBRARY_TASKS = Behaviour(
    "A busy background task that a library starts between the steps of a function",
    "strict",
    "The function is suspended, unless it holds or awaits that task.",
    "The function stays on its worker.",
    in_0_3=True,
)

# -- workflows and pipelines -----------------------------------------------------------------------

FAILURE_HANDLERS = Behaviour(
    "A step with `after=x.failed`",
    "strict",
    "The step handles the failure, unless it receives the outcome. The SDK warns once.",
    "The step handles the failure only with `handles_failure=True`, or if a join follows it.",
    in_0_3=True,
)
DOUBTFUL_STEPS = Behaviour(
    "A step whose declaration cannot work",
    "strict",
    "The SDK warns once.",
    "The declaration raises `TaskDefinitionError`.",
    part_in_0_3="As with `strict`, but a step that waits for another both to complete and to fail "
    "only causes a warning.",
)
DEFAULTS_BESIDE_ITEM = Behaviour(
    "In a step with `each`, a parameter with a default that is named after an earlier step",
    "strict",
    "The parameter keeps its default, and the SDK warns once.",
    "The parameter gets the result of that step.",
    in_0_3=True,
)
CHANGED_GRAPHS = Behaviour(
    "A step of an older run that newer code has removed, or for which it expects other inputs",
    "strict",
    "A removed step waits for a worker that has its task. A changed step gets the run's inputs.",
    "The step runs only on a worker that fits, and otherwise fails after `deploy_wait_seconds`.",
    in_0_3=True,
)
PARTIAL_MARKS = Behaviour(
    "Marking an incomplete fan-out as completed, if a later step receives its summary",
    "strict",
    "The step is marked, and the SDK warns once.",
    "The mark is refused, except with `allow_partial=True`.",
    in_0_3=True,
)
BACKFILL_TIMING = Behaviour(
    "A backfill by date after a schedule was changed to run more or less often",
    "strict",
    "The current timing divides the range, and the SDK warns once.",
    "The backfill repeats the recorded intervals, except with `current_timing=True`.",
    in_0_3=True,
)
MISSING_DATES = Behaviour(
    "The list of a pipeline's dates",
    "strict",
    "The list has only the dates with a run.",
    "The list also has the missing dates, whose ids are `None`.",
    in_0_3=True,
)
LATE_DATES = Behaviour(
    "The alerts `failures` and `deadline` on a pipeline",
    "named",
    "A later success ends the count, except for daily dates that have never run. Pauses and stale "
    "dates do not count.",
    "Every late date counts until it succeeds or is skipped.",
)
SENSOR_INTERVALS = Behaviour(
    "`sensors.schedule_run` without `when`",
    "named",
    "The sensor waits for the runs with the same date.",
    "The sensor waits for the runs that cover the run's data interval.",
)
SENSOR_DAYS = Behaviour(
    "`sensors.schedule_run` for a past date on which the other schedule ran several times",
    "named",
    "The sensor waits for the runs with that date, and warns once.",
    "The sensor also waits for the run that covers the end of that day.",
)
WITHDRAWN_EVENTS = Behaviour(
    "The events that a pipeline's date has sent, when that date is repeated",
    "named",
    "They are kept. A date that receives one before the repetition has ended becomes stale.",
    "They are withdrawn, so waiting steps need new ones.",
)
PARTIAL_EVENTS = Behaviour(
    "An event from a pipeline's triggered run, before the planned run of that date",
    "named",
    "The event releases a scheduled workflow, whose date becomes stale.",
    "A scheduled workflow keeps waiting for the event of a complete run.",
)
MANUAL_OVERLAPS = Behaviour(
    "A pipeline's planned run that overlaps only triggered runs or a backfill with `overlap`",
    "named",
    "The overlap policy may drop the planned run.",
    "The planned run waits for them instead of being dropped.",
)
PARTIAL_RUNS = Behaviour(
    "Triggering a daily pipeline that has a complete run of today's date",
    "named",
    "The run starts with a warning, and the date is marked as partial.",
    "The request is refused, except with `allow_partial=True`.",
)

# -- clients ---------------------------------------------------------------------------------------

SLOW_ANSWERS = Behaviour(
    "A slow answer from a live node, in a web server",
    "strict",
    "The call waits for up to 10 seconds.",
    "The call raises `OutcomeUnknown` after 2 seconds.",
    in_0_3=True,
)
ONE_KEY_FOR_MANY = Behaviour(
    "`task.submit_many(items, key=...)` with different items",
    "strict",
    "All items get that key, and the SDK warns once.",
    "The call is refused.",
    in_0_3=True,
)
SHARED_LOCK_OBJECTS = Behaviour(
    "Threads or asyncio tasks that enter one `app.lock(...)` object",
    "strict",
    "A task that a holder starts shares the holder's lock, and the SDK warns once. Others exclude "
    "each other.",
    "They exclude each other.",
    in_0_3=True,
)
LOST_ENGINES = Behaviour(
    "A delegated job that loses its pod or its engine more than 20 times",
    "strict",
    "The job starts again without using a retry, and the worker warns once.",
    "Each further loss uses a retry.",
    in_0_3=True,
)
UNSTORED_OUTPUTS = Behaviour(
    "A finished job whose large output cannot be stored for a minute",
    "strict",
    "The job runs again without using a retry, unless `max_retries=0`. The worker warns once.",
    "The attempt fails with `OutputNotStored`, which uses a retry.",
    in_0_3=True,
)
UNMATCHABLE_RULES = Behaviour(
    "A rule whose event name has more than 128 characters",
    "strict",
    "The rule never starts a job, and the SDK warns once.",
    "The rule is refused.",
    in_0_3=True,
)

# -- tenants ---------------------------------------------------------------------------------------

TENANT_OF_A_JOB = Behaviour(
    "The submissions, keys, events and locks of a tenant's job on a shared worker",
    "strict",
    "They keep their names, and the worker warns once. Two tenants that use one key get separate "
    "jobs.",
    "They belong to the job's tenant.",
    part_in_0_3="A job goes to the tenant's queue if a worker can run it there. An event belongs "
    "to the tenant, unless all its receivers are outside the tenant. Locks keep their names.",
)
KEYS_IN_TENANTS = Behaviour(
    "A unique key that an API key without a tenant or `--queues` uses in a tenant's queue",
    "strict",
    "The key covers all queues of that tenant, and `ByKey` needs no queue.",
    "The key covers one queue, and `send(ByKey(...))` must name that queue.",
    in_0_3=True,
)
LISTS_BY_KEY = Behaviour(
    "`jobs.list(name=..., key=...)` when no job holds the key",
    "strict",
    "The list is empty.",
    "The list has the jobs whose key has expired.",
    in_0_3=True,
)
CALLS_OUTSIDE_JOBS = Behaviour(
    "A submission that a shared worker makes outside any job",
    "strict",
    "It has no tenant, and the worker warns once.",
    "It is refused, except under `outside_tenant()`.",
)
TENANT_WITHOUT_STRICT = Behaviour(
    "The requests of a tenant's job on a shared worker with `strict=False`",
    "named",
    "They keep their names, which all tenants share.",
    "They belong to the job's tenant, as with `strict=True`.",
)
WAITS_OF_WORKFLOWS = Behaviour(
    "The events of a workflow that an API key without a tenant submits to one tenant's queues",
    "named",
    "They keep their names, so they belong to no tenant.",
    "They belong to that tenant.",
)
UNKNOWN_TENANTS = Behaviour(
    "`access.delete_tenant(name)` if no tenant has that name",
    "named",
    "The dead letters, finished jobs and settings with the prefix `name.` are deleted, and the SDK "
    "warns once.",
    "The call raises `NotFound`, and deletes nothing.",
)

# -- workers ---------------------------------------------------------------------------------------

QUEUES_TAKE_TURNS = Behaviour(
    "A worker that serves several queues without weights",
    "named",
    "The oldest job of all its queues starts first.",
    "The queues take turns, so a backlog in one does not hold up another.",
)
LAST_ATTEMPTS = Behaviour(
    "A job without a retry left, as with `max_retries=0`, whose worker is cut off or paused",
    "named",
    "The job fails as soon as the worker counts as lost, even if the worker returns.",
    "The job waits `worker_return_seconds` for the worker, and ends with the attempt's outcome.",
)

# -- deploys ---------------------------------------------------------------------------------------

VERSIONED_CODE = Behaviour(
    "Declared schedules, rules, templates, workflows and task defaults",
    "named",
    "The worker that started last stores them one by one, and removes nothing. A rerun uses the "
    "run's own graph.",
    "The application owns them, and they follow its current version all at once. A run continues "
    "only on code with the same remaining graph, and a rerun uses the current graph.",
)

BEHAVIOURS = tuple(row for row in [*globals().values()] if isinstance(row, Behaviour))
