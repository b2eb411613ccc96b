"""The types and limits of a schedule's options. `cluster/policy/timing` interprets them."""

from typing import Annotated, Any, Literal

from msgspec import Meta, Raw, Struct, field

from ..cross_field_rules import (
    FieldRule,
    FieldRules,
    RuleViolation,
    Schema,
    exactly_one,
    nested_rules,
    no_schema,
    not_both,
    object_schema,
    only_with,
)
from .job_fields import YEAR_SECONDS, CallbackRequest, Instant, Label, LaterRequest, work

# Plain numbers are job ids, and ids such as s17 are reserved for unnamed schedules.
SCHEDULE_ID = r"^(?!s?\d+$)[A-Za-z0-9][A-Za-z0-9._:-]{0,127}$(?!\n)"
SCHEDULE_ID_RULE = (
    "1 to 128 letters (a to z), digits and . _ : - beginning with a letter or digit, and neither a "
    "plain number nor an s followed by a number"
)

TRIGGERS_MAX = 20
TIMES_MAX = 1_000
WINDOWS_MAX = 32
BLACKOUTS_MAX = 256
CALENDARS_MAX = 16
CATCHUP_RUNS_MAX = 1_000
KEEP_RUNS_DEFAULT, KEEP_RUNS_MAX = 1_000, 10_000
NOTE_CHARACTERS_MAX = 1_000
DAY_SECONDS = 86_400.0

Weekday = Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
Overlap = Literal[
    "skip", "buffer_one", "buffer_all", "cancel_other", "terminate_other", "allow_all"
]
Catchup = Literal["skip", "one", "all"]
OverlapPolicy = Annotated[
    Overlap,
    Meta(
        description=(
            "What to do when a run is due while an earlier run is unfinished. skip: omit the "
            "new run. buffer_one, buffer_all: queue one run, or up to 1,000. cancel_other: "
            "ask the old run to stop and wait for it. terminate_other: stop the old run at "
            "once. allow_all: run both."
        )
    ),
]
Expression = Annotated[
    str,
    Meta(
        description="Cron: five fields, six with seconds first, or seven with the year at the end; "
        "names, @daily, L, LW, W, #, #L, H; + before the weekday: the day must fit as well."
    ),
]
Every = Annotated[float, Meta(ge=0.1, le=10 * YEAR_SECONDS)]
Anchor = Annotated[
    Instant | None,
    Meta(
        description=(
            "The time from which an interval counts. Default: start_at, or else the "
            "schedule's creation time."
        )
    ),
]
Times = Annotated[list[Instant], Meta(min_length=1, max_length=TIMES_MAX)]
Note = Annotated[str, Meta(max_length=NOTE_CHARACTERS_MAX)]
TimeOfDay = Annotated[
    str, Meta(description="Local time of day: 22:00 or 22:00:30; 24:00 is the end of the day.")
]


OWN_ANCHOR = only_with(
    "anchor",
    "every_seconds",
    "`anchor` applies only to an interval: give every_seconds, or leave it out",
)


class TriggerRequest(Struct, forbid_unknown_fields=True):
    """One trigger of a schedule: exactly one of `schedule`, `every_seconds` and `at`."""

    RULES = FieldRules(
        exactly_one("schedule", "every_seconds", "at", at=""),
        OWN_ANCHOR,
    )

    schedule: Expression | None = None
    every_seconds: Every | None = None
    anchor: Anchor = None
    at: Times | None = None


Triggers = Annotated[list[TriggerRequest], Meta(min_length=1, max_length=TRIGGERS_MAX)]


class DstRequest(Struct, forbid_unknown_fields=True):
    """The policy for daylight saving changes. If omitted, schedules behave like Debian's cron."""

    gap: Annotated[
        Literal["run", "skip", "shift"],
        Meta(description="For a skipped local time: run when the gap ends, skip, or shift by it."),
    ] = "run"
    overlap: Annotated[
        Literal["first", "second", "both"],
        Meta(description="For a local time that occurs twice: which occurrence runs."),
    ] = "first"


class WindowRequest(Struct, forbid_unknown_fields=True):
    """A daily time window. If `to` is not after `from`, it ends on the next day. `weekdays` are the
    days on which it opens."""

    from_: TimeOfDay = field(name="from")
    to: TimeOfDay
    weekdays: Annotated[list[Weekday], Meta(min_length=1, max_length=7)] | None = None


class BlackoutRequest(Struct, forbid_unknown_fields=True):
    """A period in which nothing runs, given as two timestamps with offsets or two times of day."""

    from_: str = field(name="from")
    to: str
    weekdays: Annotated[list[Weekday], Meta(min_length=1, max_length=7)] | None = None


def _without_calendars(request: Any) -> RuleViolation | None:
    if request.on_holiday in (None, "run") or request.calendars:
        return None
    return "/on_holiday", "on_holiday needs calendars: name at least one"


NAMES_CALENDARS: Schema = {
    "anyOf": [
        {"properties": {"on_holiday": {"enum": ["run", None]}}},
        object_schema({"calendars": {"minItems": 1, "type": "array"}}, "calendars"),
    ]
}
MISPLACED_ANCHOR = "write the anchor beside its every_seconds, inside any_of"
TIMING_RULES: tuple[FieldRule, ...] = (
    exactly_one("schedule", "every_seconds", "at", "any_of"),
    FieldRule(not_both("anchor", "any_of", MISPLACED_ANCHOR).broken, no_schema),
    OWN_ANCHOR,
    nested_rules("any_of"),
    nested_rules("except_"),
    FieldRule(_without_calendars, lambda kind: NAMES_CALENDARS),
)


class ScheduleFields(LaterRequest, forbid_unknown_fields=True, kw_only=True):
    """The fields of a schedule, other than its id."""

    RULES = FieldRules(
        work("workflow", "template"),
        not_both("workflow", "template"),
        *TIMING_RULES,
        only_with("note", "paused", "`note` says why the schedule is paused: give paused, too"),
    )

    schedule: Expression | None = None
    every_seconds: Every | None = None
    anchor: Anchor = None
    at: Times | None = None
    any_of: Triggers | None = None
    except_: Triggers | None = field(name="except", default=None)
    timezone: Annotated[str, Meta(description="IANA name, such as Europe/Berlin.")] = "UTC"
    dst: DstRequest | None = None
    calendars: Annotated[list[Label], Meta(max_length=CALENDARS_MAX)] | None = None
    on_holiday: Annotated[
        Literal["run", "skip", "previous", "next"] | None,
        Meta(description="What to do on a day in `calendars`. Default: skip."),
    ] = None
    windows: Annotated[
        Literal["off_peak"]
        | Annotated[list[WindowRequest], Meta(min_length=1, max_length=WINDOWS_MAX)]
        | None,
        Meta(
            description="The time windows in which runs may start. off_peak is 22:00 to 06:00 "
            "local time."
        ),
    ] = None
    outside_window: Annotated[
        Literal["defer", "skip"],
        Meta(description="Outside all windows: defer as one run to the next opening, or skip."),
    ] = "defer"
    blackouts: Annotated[list[BlackoutRequest], Meta(max_length=BLACKOUTS_MAX)] | None = None
    start_at: Instant | None = None
    end_at: Annotated[
        Instant | None, Meta(description="No run is scheduled at or after this time.")
    ] = None
    max_executions: Annotated[int, Meta(ge=1, le=2**31 - 1)] | None = None
    jitter_seconds: Annotated[
        Annotated[float, Meta(ge=0, le=DAY_SECONDS)],
        Meta(description="Runs start up to this much later, each by its own fixed amount."),
    ] = 0.0
    overlap: OverlapPolicy = "skip"
    catchup: Annotated[
        Catchup,
        Meta(
            description=(
                "What to do with missed runs: skip them, start one run for all of them, or "
                "start all. Skipped runs appear in the timeline."
            )
        ),
    ] = "one"
    catchup_window_seconds: Annotated[float, Meta(gt=0, le=10 * YEAR_SECONDS)] = YEAR_SECONDS
    catchup_max_runs: Annotated[int, Meta(ge=1, le=CATCHUP_RUNS_MAX)] = 100
    workflow: Annotated[
        dict[str, Raw] | None,
        Meta(
            description="The workflow that each run starts, instead of a job: the body of POST "
            "/v1/workflows, without `key`."
        ),
    ] = None
    template: Annotated[
        Label | None, Meta(description="The workflow template that each run starts.")
    ] = None
    template_version: Annotated[
        Annotated[int, Meta(ge=1, le=2**31 - 1)] | Label | None,
        Meta(description="A version number or tag. Default: whichever version is active."),
    ] = None
    parameters: Annotated[
        dict[str, Any] | None, Meta(description="The values of the template's parameters.")
    ] = None
    keep_runs: Annotated[
        Annotated[int, Meta(ge=1, le=KEEP_RUNS_MAX)] | None,
        Meta(
            description="How many intervals the schedule's ledger keeps. Default: 1,000 for "
            "workflows and with `depends_on_past`, and otherwise up to 100."
        ),
    ] = None
    on_success: Annotated[
        CallbackRequest | None, Meta(description="Submitted when a run has completed.")
    ] = None
    on_failure: Annotated[
        CallbackRequest | None,
        Meta(description="Submitted when a run has ended without completing."),
    ] = None
    paused: Annotated[
        bool | None, Meta(description="If omitted, a stored schedule keeps its state.")
    ] = None
    note: Annotated[Note | None, Meta(description="Why it is paused.")] = None
    depends_on_past: Annotated[
        bool | None,
        Meta(description="Each run waits until the previous interval has succeeded."),
    ] = None
    max_active_runs: Annotated[
        Annotated[int, Meta(ge=1, le=1_000)] | None,
        Meta(description="`overlap` applies only when this many runs are active. Default: 1."),
    ] = None
