"""`quorate schedules import`: stores the entries of crontabs and other schedulers as schedules.

Every entry is read and checked before anything is stored. A schedule whose entry was removed is
paused before new schedules are stored, so that it never runs alongside its replacement.
"""

import asyncio
import shlex
from argparse import Namespace
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any, NamedTuple, NoReturn
from urllib.parse import quote

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ....clients.resources.locks import Lock
from ....clients.secret_reference import Secret
from ....errors import NotFound, PayloadInvalid, QuorateError, Unavailable, ValidationError
from ....extend import (
    UsageError,
    check_schedule_request,
    complain,
    counting,
    encode_payload,
    print_lines,
    print_rows,
    wants_json,
)
from ....wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ....wire.parsing.schedule_fields import NOTE_CHARACTERS_MAX
from ....wire.parsing.stored_secret_references import fill_secrets, secret_names_in
from ....wire.schedules import ScheduleView
from ....wire.workers import OPT_IN_TASKS
from .. import reimport_matching as matching
from ..import_plan import ImportEntry, PlannedSchedule, RefusedEntry
from ..reimport_matching import ImportAction
from .read_sources import ImportSource, machine_zone
lazy from ....clients.client import Client

IMPORT_LOCK = "schedules-import"
LOCK_SECONDS = 10  # how long the next import waits after an import was killed
AT_ONCE = 16  # requests
SHOWN_RUNS = 3
NAMED_MAX = 5  # schedules with the same error
TIMING = frozenset(
    [
        *("schedule", "every_seconds", "anchor", "at", "any_of", "except", "timezone", "dst"),
        *("start_at", "end_at", "jitter_seconds"),
    ]
)

ON_DAYS: Mapping[str, set[str]] = {
    "calendars": {"calendars", "on_holiday"},
    "windows": {"windows", "outside_window"},
    "blackouts": {"blackouts"},
}


class TimingRejection(NamedTuple):
    """The cluster's reason for rejecting a timing."""

    why: str


class ImportPlanRow(NamedTuple):
    """One row of the import's plan: an entry, or a schedule whose entry was removed, with the
    action that the import takes.
    """

    place: str
    entry: ImportEntry | None
    step: ImportAction | None = None
    runs: Sequence[str] = ()


class ImportPlan(NamedTuple):
    source: ImportSource
    rows: list[ImportPlanRow]

    def steps(self, *does: str) -> list[ImportAction]:
        return [row.step for row in self.rows if row.step is not None and row.step.does in does]

    def new(self) -> list[ScheduleView]:
        """Returns the schedules that this plan creates, as if they were already stored."""
        return [
            ScheduleView(schedule_id=step.id, tags=step.body["tags"])
            for step in self.steps("create")
        ]

    @property
    def refused(self) -> list[ImportPlanRow]:
        return [row for row in self.rows if isinstance(row.entry, RefusedEntry)]


async def import_all(
    client: Client, args: Namespace, found: Sequence[ImportSource], options: Mapping[str, Any]
) -> int:
    """Runs the import. A lock allows one import at a time, because concurrent plans would mix their
    files."""
    if args.notify and args.notify not in [each.name for each in await client.channels.list()]:
        raise UsageError(
            f"--notify: there is no channel {args.notify}: create it with `quorate channels set`"
        )
    if args.dry_run:
        return await _import_all(client, args, found, options)
    async with Lock(client.locks, IMPORT_LOCK, LOCK_SECONDS, None, _no_thread):
        return await _import_all(client, args, found, options)


def _no_thread() -> NoReturn:
    raise AssertionError(
        "internal error: the import's lock is taken in an event loop, so it must not be used "
        "from a thread"
    )


async def _import_all(
    client: Client, args: Namespace, sources: Sequence[ImportSource], options: Mapping[str, Any]
) -> int:

    stored = list(await client.schedules.list(consistency="linearizable"))
    plans = []
    for source in sources:
        plans.append(await _plan(client, source, options, stored, args))
        stored += plans[-1].new()  # Entries of two sources may have the same name.
    refused = [row for plan in plans for row in plan.refused]
    if args.dry_run:
        show_report(args, plans)
        return 1 if refused else 0
    for row in refused:
        complain(refusal_message(row))
    if refused and not args.skip_invalid:
        complain(
            "nothing was imported: fix these entries, or pass --skip-invalid to import the rest"
        )
        return 1
    is_pruning = args.prune and not refused
    is_complete = not refused
    for plan in plans:
        failed_ids = await _apply_plan(client, plan, is_pruning)
        print_report(args, plan, is_pruning, failed_ids)
        is_complete = is_complete and not failed_ids
        if args.notify and not await _create_alerts(client, plan, args.notify, failed_ids):
            is_complete = False
    return 0 if is_complete else 1


async def _plan(
    client: Client,
    source: ImportSource,
    options: Mapping[str, Any],
    stored: Sequence[ScheduleView],
    args: Namespace,
) -> ImportPlan:
    """Plans the import of one source. Unchanged entries are checked again only in a dry run, which
    shows their next runs."""
    locations = [part.place for part in source.parts for _ in part.entries]
    entries = _refuse_duplicate_names(
        [
            _with_worker_flag(_with_options(each, options))
            for part in source.parts
            for each in part.entries
        ]
    )
    planned = [each for each in entries if isinstance(each, PlannedSchedule)]
    _refuse_double_import(planned, source, stored)
    refused_names = [each.name for each in entries if isinstance(each, RefusedEntry) and each.name]
    steps = matching.plan_actions(planned, source.name, stored, refused_names)
    if not args.replace:
        _require_overlap(source, steps)
    if not args.run_on:
        _require_same_task(steps)
    if not args.timezone:
        _require_same_zone(source, steps)
    remaining_steps = iter(steps)
    rows = [
        ImportPlanRow(
            location, each, next(remaining_steps) if isinstance(each, PlannedSchedule) else None
        )
        for location, each in zip(locations, entries, strict=True)
    ]
    rows = await _add_next_runs(client, rows, args.dry_run)
    removed = [
        step for step in remaining_steps if args.prune or not matching.was_reported_removed(step)
    ]
    return ImportPlan(
        source, [*rows, *(ImportPlanRow(source.name, None, step) for step in removed)]
    )


def _with_worker_flag(entry: ImportEntry) -> ImportEntry:
    """Adds a note for each of the entry's tasks that a worker runs only with its flag."""
    if not isinstance(entry, PlannedSchedule):
        return entry
    tasks = _task_names(entry.body)
    notes = [
        f"needs a worker that is started with `quorate worker --{name}`"
        for name in OPT_IN_TASKS
        if name in tasks
    ]
    return replace(entry, assumptions=[*notes, *entry.assumptions])


def _task_names(job: Mapping[str, Any]) -> set[str]:
    """Returns the tasks of a job and of its follow-up jobs."""
    follow_ups = filter(None, (job.get("on_success"), job.get("on_failure")))
    return {job.get("name", "")}.union(*map(_task_names, follow_ups))


def _refuse_duplicate_names(entries: Sequence[ImportEntry]) -> list[ImportEntry]:
    """Refuses an entry whose name is already used. Crontab lines have no names."""
    seen: set[str] = set()
    result: list[ImportEntry] = []
    for each in entries:
        if isinstance(each, PlannedSchedule) and each.name in seen:
            reason = f"the name {each.name} is used twice: remove or rename one of the entries"
            result.append(RefusedEntry(line=each.line, text=each.text, name=each.name, why=reason))
        else:
            result.append(each)
        seen |= {each.name} if each.name else set()
    return result


def _with_options(entry: ImportEntry, options: Mapping[str, Any]) -> ImportEntry:
    """Returns the entry with the job options from the command line."""
    if isinstance(entry, RefusedEntry) or not options:
        return entry
    return replace(entry, body={**entry.body, **options})


def _refuse_double_import(
    planned: Sequence[PlannedSchedule], source: ImportSource, stored: Sequence[ScheduleView]
) -> None:
    """Refuses entries that were already imported from another source, because they would run twice.
    Raises UsageError."""
    duplicates = matching.find_duplicates(planned, source.name, stored)
    if not duplicates:
        return
    schedule_id, other_source = duplicates[0]
    raise UsageError(
        f"{len(duplicates)} of these entries already run as schedules, such as {schedule_id}, "
        "imported "
        f"from {other_source}, so this import would run them twice. If this is the same file, pass "
        f"--source {shlex.quote(other_source)}. If the entries are for another machine, route them "
        "there with --queue"
    )


def _require_overlap(source: ImportSource, steps: Sequence[ImportAction]) -> None:
    """Refuses an import that keeps none of the earlier entries, because the user may have named the
    wrong file. Raises UsageError."""
    active = [step for step in steps if step.before and not step.before.paused]
    removed = [step for step in active if step.does == "pause"]
    if len(removed) == len(active) > 1:
        raise UsageError(
            f"none of the {len(removed)} active schedules imported from {source.name} is still in "
            "it. This may be the wrong file, or the lines were removed from cron. Nothing was "
            "changed. To stop those schedules, pass --replace"
        )


def _require_same_task(steps: Sequence[ImportAction]) -> None:
    """Refuses to move imported CronJobs from workers to Kubernetes. A CronJob that runs on a worker
    would stop if it moved to Kubernetes unasked, because it then needs another kind of worker.
    Raises UsageError."""
    moved = [
        step.id
        for step in steps
        if step.before
        and step.before.name == "command"
        and step.changes.get("name") == "kubernetes"
    ]
    if moved:
        raise UsageError(
            "these CronJobs were earlier imported to run directly on a worker: "
            f"{_format_ids(moved)}. "
            "Nothing was changed. Pass --run-on worker to keep that, or --run-on kubernetes to "
            "run them in their images"
        )


def _require_same_zone(source: ImportSource, steps: Sequence[ImportAction]) -> None:
    """Refuses to change the time zone of imported crontab lines. A crontab uses the time zone of
    its machine, and a CI runner may have another one. Raises UsageError."""
    for step in steps:
        before, zone = step.before, step.body.get("timezone")
        is_line = step.planned is not None and not step.planned.name
        if (
            is_line
            and before is not None
            and "timezone" in step.changes
            and step.body.get("schedule") == before.schedule
            and zone != before.timezone
            and zone == machine_zone()[0]
        ):
            raise UsageError(
                f"{source.name} was imported with the time zone {before.timezone}, but this "
                f"machine uses {zone}: pass --timezone {before.timezone} to keep the times, or "
                f"--timezone {zone} to move them all"
            )


async def _add_next_runs(
    client: Client, rows: Sequence[ImportPlanRow], is_dry_run: bool
) -> list[ImportPlanRow]:
    """Adds the next runs to each row, and refuses entries that can never run. The cluster is asked
    once for each distinct timing."""
    timings: dict[bytes, dict[str, Any]] = {}
    keys: list[bytes | None] = []
    for row in rows:
        if row.step is None or (row.step.does == "keep" and not is_dry_run):
            keys.append(None)
            continue
        body = _timing(row.step)
        key = msgspec.json.encode(body, order="deterministic")
        timings[key] = body
        keys.append(key)
    previews: dict[bytes, list[str] | TimingRejection] = {}

    async def preview(key: bytes) -> None:
        previews[key] = await _preview_runs(client, timings[key])

    await _run_concurrently(preview, list(timings))
    return [
        row if key is None else _validate_row(row, previews[key])
        for row, key in zip(rows, keys, strict=True)
    ]


def _timing(step: ImportAction) -> dict[str, Any]:
    """Returns the fields that decide when the schedule runs, including changes made by hand. The id
    is included if jitter or an `H` field is derived from it."""
    body = dict(step.body)
    if step.before is not None:
        body = {**msgspec.to_builtins(step.before), **step.changes}
    names = TIMING.union(
        *(dependent_fields for name, dependent_fields in ON_DAYS.items() if body.get(name))
    )
    body = {name: value for name, value in body.items() if name in names and value}
    depends_on_id = "jitter_seconds" in body or "H" in str(body.get("schedule"))
    return {**body, "id": step.id} if depends_on_id else body


async def _preview_runs(client: Client, body: Mapping[str, Any]) -> list[str] | TimingRejection:
    try:
        request = {**body, "count": SHOWN_RUNS}
        response = await client.transport.json("POST", "/v1/schedules/preview", request)
    except ValidationError as error:
        return TimingRejection(str(error))
    return [each["local"] for each in response["next"]]


def _validate_row(row: ImportPlanRow, runs: list[str] | TimingRejection) -> ImportPlanRow:
    """Validates a row, and returns it with its next runs or as a refused entry.

    If the new definition is refused, the stored schedule stays unchanged.
    """
    assert row.step is not None
    assert isinstance(row.entry, PlannedSchedule)
    before = row.step.before
    if isinstance(runs, TimingRejection) and before is not None and before.status == "ended":
        return row._replace(
            step=replace(row.step, does="keep")
        )  # A schedule that has already ended is not an error in the file.
    try:
        if isinstance(runs, TimingRejection):
            raise ValueError(runs.why)
        check_schedule_request(row.step.id, row.step.body)
    except (PayloadInvalid, ValueError) as error:
        entry = row.entry
        refused = RefusedEntry(line=entry.line, text=entry.text, name=entry.name, why=str(error))
        return ImportPlanRow(row.place, refused)
    return row._replace(runs=runs)


async def _apply_plan(client: Client, plan: ImportPlan, is_pruning: bool) -> set[str]:
    """Applies the plan. Reports errors, and returns the ids of the schedules that failed."""
    removed_ids = [step.id for step in plan.steps("pause")]
    active_ids = [s.id for s in plan.steps("pause") if s.before and s.before.status == "pending"]
    note = f"{matching.REMOVED_NOTE} {plan.source.name}; `import --prune` deletes it"
    steps_by_id = {step.id: step for step in plan.steps("create", "change", "keep")}

    async def pause(schedule_id: str) -> None:
        await client.schedules.pause(schedule_id, note[:NOTE_CHARACTERS_MAX])

    async def store(schedule_id: str) -> None:
        step = steps_by_id[schedule_id]
        path = f"/v1/schedules/{quote(schedule_id)}"
        if step.does == "create":
            await client.transport.json("PUT", path, with_explicit_references(step.body))
        elif step.does == "change":
            changes = {n: value for n, value in step.changes.items() if n not in ("paused", "note")}
            await client.transport.json("PATCH", path, with_explicit_references(changes))
        if step.resumes:
            await client.schedules.resume(schedule_id)

    if failed_ids := await _for_each_schedule(pause, active_ids):
        complain(
            "nothing else was imported, because some old schedules could not be paused, so old "
            "and new schedules would both run"
        )
        return failed_ids | {step.id for step in steps_by_id.values() if step.does != "keep"}
    failed_ids = await _for_each_schedule(
        store, [s.id for s in steps_by_id.values() if s.does != "keep" or s.resumes]
    )
    if still_running := [step.id for step in steps_by_id.values() if step.runs_on]:
        complain(
            f"disabled in {plan.source.name}, but still running here, as after a migration: "
            f"{_format_ids(still_running)}; `quorate schedules pause ID` stops one"
        )
    if is_pruning and failed_ids and removed_ids:
        complain("nothing was deleted, because some schedules could not be stored")
        return failed_ids.union(removed_ids)
    return failed_ids | await _for_each_schedule(
        partial(_delete, client), removed_ids if is_pruning else []
    )


def with_explicit_references(definition: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the schedule with the text references to secrets in its payload made explicit. The
    payload comes from the operator's own file, so its references can be trusted."""
    text = encode_payload(definition.get("payload"))
    secrets = {name: Secret(name).encode() for name in secret_names_in(text)}
    return {**definition, "payload": Raw(fill_secrets(text, secrets))} if secrets else definition


async def _delete(client: Client, schedule_id: str) -> None:
    """Deletes a schedule, and its alert if `--notify` created one."""
    await client.schedules.delete(schedule_id)
    with suppress(NotFound):
        await client.alerts.delete(_alert_name(schedule_id))


async def _create_alerts(
    client: Client, plan: ImportPlan, channel: str, failed_ids: set[str]
) -> bool:
    """Creates an alert for each schedule whose source sends mail. Returns False on a failure."""

    async def create_alert(schedule_id: str) -> None:
        path = f"/v1/alerts/{quote(_alert_name(schedule_id))}"
        body = {"watch": "failures", "limit": 1, "schedule": schedule_id, "notify": [channel]}
        await client.transport.json("PUT", path, body)

    mailing_ids = [
        row.step.id
        for row in plan.rows
        if isinstance(row.entry, PlannedSchedule) and row.entry.mails and row.step is not None
    ]
    if not mailing_ids:
        complain("--notify created no alert, as no entry sends mail: use `quorate alerts set`")
    if await _for_each_schedule(
        create_alert, [each for each in mailing_ids if each not in failed_ids]
    ):
        complain("the schedules run, but --notify could not create alerts for all of them")
        return False
    return True


def _alert_name(schedule_id: str) -> str:
    return f"import-{schedule_id}"[:LABEL_CHARACTERS_MAX]


async def _for_each_schedule(
    action: Callable[[str], Coroutine[Any, Any, None]], ids: Sequence[str]
) -> set[str]:
    """Calls `action` for each schedule id, and returns the ids for which it failed.

    Each distinct error is reported once. Raises Unavailable if no node responds.
    """
    ids_by_error: dict[str, list[str]] = {}

    async def run_one(schedule_id: str) -> None:
        try:
            await action(schedule_id)
        except Unavailable:
            raise
        except QuorateError as error:
            ids_by_error.setdefault(str(error), []).append(schedule_id)

    await _run_concurrently(run_one, ids)
    for message, failed_ids in ids_by_error.items():
        complain(f"schedule {_format_ids(failed_ids)}: {message}")
    return {schedule_id for failed_ids in ids_by_error.values() for schedule_id in failed_ids}


def _format_ids(ids: Sequence[str]) -> str:
    more = f" and {len(ids) - NAMED_MAX} more" if len(ids) > NAMED_MAX else ""
    return f"{', '.join(ids[:NAMED_MAX])}{more}"


async def _run_concurrently(
    action: Callable[[Any], Coroutine[Any, Any, None]], items: Sequence[Any]
) -> None:
    """Processes a few items at a time, and stops at the first exception."""
    waiting = iter(items)

    async def consume() -> None:
        for item in waiting:
            await action(item)
            counter(counter.done + 1)

    with counting("schedules", len(items)) as counter:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(AT_ONCE, len(items))):
                group.create_task(consume())


# -- import report ---------------------------------------------------------------------------------
# The output of an import: each entry of a source, with what happens to it.

PAST_TENSE_BY_ACTION = {
    "create": "created",
    "change": "changed",
    "keep": "as before",
    "pause": "paused",
    "delete": "deleted",
    "resume": "resumed",
}
LINES_SHOWN_MAX = 8  # per note that applies to many entries


def refusal_message(row: ImportPlanRow) -> str:
    """Returns the message for a refused entry: its location, the reason, and its text."""
    assert isinstance(row.entry, RefusedEntry)
    return f"{_location(row)}: {row.entry.why} ({' '.join(row.entry.text.split())[:100]})"


def _location(row: ImportPlanRow) -> str:
    if row.entry is None:
        return row.place
    name = f" ({row.entry.name})" if row.entry.line and row.entry.name else ""
    return f"{row.place}, {_entry_label(row)}{name}"


def _entry_label(row: ImportPlanRow) -> str:
    assert row.entry is not None
    return f"line {row.entry.line}" if row.entry.line else row.entry.name or "unnamed"


def show_report(args: Namespace, plans: Sequence[ImportPlan]) -> None:
    """Prints the plan of a dry run."""
    for plan in plans:
        if wants_json(args):
            print_rows(args, (_json_row(row, _action_of(row, args.prune)) for row in plan.rows), ())
            continue
        print_lines(f"{plan.source.name}: {'; '.join(plan.source.assumptions)}")
        place = ""
        for row in plan.rows:
            if len(plan.source.parts) > 1 and row.entry and row.place != place:
                place = row.place
                print_lines(f"{place}:")
            _print_row(row, args.prune)
        _print_notes(plan, plan.rows)
        if plan is not plans[-1]:
            print_lines("")


def _action_of(row: ImportPlanRow, is_pruning: bool) -> str:
    if row.step is None:
        return "refused"
    if row.step.does == "pause" and is_pruning:
        return "delete"
    return "resume" if row.step.resumes and row.step.does == "keep" else row.step.does


def _json_row(row: ImportPlanRow, action: str) -> dict[str, Any]:
    """Returns a row of the --json output."""
    entry, step = row.entry, row.step
    fields: dict[str, Any] = {"file": row.place, "becomes": action}
    if entry is not None:
        fields |= {"line": entry.line or None, "name": entry.name or None, "text": entry.text}
    if isinstance(entry, RefusedEntry):
        fields["why"] = entry.why
    if step is not None:
        fields |= {"schedule_id": step.id, "definition": step.body or None}
    if isinstance(entry, PlannedSchedule):
        fields |= {"next": list(row.runs), "told": list(entry.assumptions)}
    return {name: value for name, value in fields.items() if value is not None}


def _print_row(row: ImportPlanRow, is_pruning: bool) -> None:
    action = _action_of(row, is_pruning)
    if row.entry is None:
        assert row.step is not None
        print_lines(f"  {row.step.id} is no longer in the source: {action}")
        return
    print_lines(f"{_entry_label(row):>9}  {' '.join(row.entry.text.split())}")
    if isinstance(row.entry, RefusedEntry):
        print_lines(f"{'':11}refused: {row.entry.why}")
    elif row.step is not None:
        paused = " (paused)" if row.step.body.get("paused") else ""
        print_lines(
            f"{'':11}{action} {row.step.id}{paused}: {_format_times(row.runs) or 'no future runs'}"
        )


def _format_times(runs: Sequence[str]) -> str:
    """Formats local times, with their zone once: 2026-12-23 03:00, 2026-12-24 03:00
    Europe/Berlin."""
    times = [run[:19].replace("T", " ").removesuffix(":00") for run in runs]
    return f"{', '.join(times)} {runs[0].partition('[')[2].rstrip(']')}" if runs else ""


def _print_notes(plan: ImportPlan, rows: Iterable[ImportPlanRow]) -> None:
    """Prints each note once, with the entries that it applies to."""
    notes: dict[str, list[str]] = {}
    for row in rows:
        for text in row.entry.assumptions if isinstance(row.entry, PlannedSchedule) else ():
            location = _entry_label(row).removeprefix("line ")
            if len(plan.source.parts) > 1:
                location = f"{PurePath(row.place).name} {location}"
            notes.setdefault(text, []).append(location)
    for text, locations in notes.items():
        more = len(locations) - LINES_SHOWN_MAX
        shown = ", ".join(locations[:LINES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
        print_lines(f"* {shown}: {text}")


def print_report(
    args: Namespace, plan: ImportPlan, is_pruned: bool, undone: Collection[str]
) -> None:
    """Prints what an import did, with the notes about new and changed schedules."""
    outcomes = [
        (
            row,
            "failed" if row.step.id in undone else PAST_TENSE_BY_ACTION[_action_of(row, is_pruned)],
        )
        for row in plan.rows
        if row.step is not None
    ]
    if wants_json(args):
        print_rows(args, (_json_row(row, outcome) for row, outcome in outcomes), ())
        return
    for row, outcome in outcomes:
        if outcome != PAST_TENSE_BY_ACTION["keep"]:
            what = f": {' '.join(row.entry.text.split())}" if row.entry else ""
            print_lines(f"{outcome} {row.step.id if row.step else ''}{what}")
    _print_notes(
        plan,
        (
            row
            for row, outcome in outcomes
            if outcome in (PAST_TENSE_BY_ACTION["create"], PAST_TENSE_BY_ACTION["change"])
        ),
    )
    summary = _format_counts(outcome for _, outcome in outcomes)
    print_lines(f"{plan.source.name}: {summary}; {'; '.join(plan.source.assumptions)}")


def _format_counts(outcomes: Iterable[str]) -> str:
    counts: dict[str, int] = {}
    for outcome in outcomes:
        counts[outcome] = counts.get(outcome, 0) + 1
    return ", ".join(f"{count} {outcome}" for outcome, count in counts.items()) or "no entries"
