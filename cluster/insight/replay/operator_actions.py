"""Extracts operators' actions from a replayed log, with the queues and tasks that they affected,
and describes the actions in words.

With access control, the audit trail names who acted. Without it, the actions are anonymous.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec
from msgspec import Struct

from cluster.backup.log_archive import utc
from cluster.machine import views
from cluster.machine.access.tenant_task_names import display_name, own_task
from cluster.machine.audit.apply_and_audit import AUDITED
from cluster.machine.audit.trail import Entry, NoteAct, Signed
from cluster.machine.commands import decode_command
from cluster.machine.limits.table import Rate, rate_text
from cluster.machine.queue_and_task_controls import EVERY
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.state import State
from cluster.machine.undo.deleted_schedules import schedule_of
from cluster.machine.undo.log import APART, Undo, UndoEntry
from cluster.machine.workers.table import RegisterWorker, RemoveWorker
from quorate.wire.parsing.app_release_label import RELEASE

from .condition_language import NamedResource
from .recorded_log import Step

ACTS_MAX = 10_000
SPECS_SCANNED_MAX = 10_000
KEYED_SCANNED_MAX = 10_000  # the oldest jobs that have keys
JOBS_SCANNED_MAX = 20  # jobs sampled from a bulk command
CAME = "register"  # a worker
CHANGE = "change"
CLUSTER = "the cluster"  # by itself: it removes lost workers, for instance


class OperatorAction(Struct, frozen=True):
    """One action by an operator or the cluster.

    `before` and `after` are JSON values, as in the audit trail. `things` are the queues, tasks and
    other resources that it affected. `index` is 0 if it predates the replayed log. `deed` is its
    undo entry, if it has one.
    """

    index: int
    at_ms: int
    by: str
    action: str
    target: str
    before: Any
    after: Any
    things: frozenset[NamedResource]
    deed: UndoEntry | None = None

    def affects(self, thing: NamedResource) -> bool:
        """Returns whether the action affects `thing`, directly or through a wildcard such as all
        queues."""
        return thing in self.things or NamedResource(thing.kind, EVERY) in self.things

    @property
    def settings(self) -> set[tuple[str, str]]:
        """The settings that the action changed, as (target, field)."""
        if self.action != CHANGE or self.target.startswith("job"):
            return set()
        old, new = (each if isinstance(each, dict) else {} for each in (self.before, self.after))
        return {
            (self.target, name)
            for name in old | new
            if none_if_empty(old.get(name)) != none_if_empty(new.get(name))
        }


def none_if_empty(value: Any) -> Any:
    """Normalises empty values, such as a rate of all zeros, to None."""
    is_nothing = not any(value) if isinstance(value, list) else not value
    return None if is_nothing else value


class _PendingCommand(Struct):
    """A command that is about to be applied."""

    command: Any
    is_signed: bool
    target: str
    before: Any
    things: frozenset[NamedResource]
    deed: UndoEntry | None = None


class ActionCollector:
    """Collects actions during a replay. Call `observe` before each entry and `take` after it."""

    def __init__(self, state: State) -> None:
        self.found: deque[OperatorAction] = deque(maxlen=ACTS_MAX)
        self._state = state
        self._number = state.tables.audit.last_number
        self._seen: list[_PendingCommand] = []
        self._parted: set[tuple[type, int]] = set()  # bulk requests that span several commands
        self._offers = {  # the latest worker's spec for each set of queues
            worker.spec.queues: worker.spec for worker in state.tables.workers.values()
        }
        self.found.extend(_of_trail(entry, 0, ()) for entry in state.tables.audit.rows())

    def observe(self, step: Step) -> None:
        """Captures the state that the entry's audited commands are about to change."""
        self._seen = []
        for command in step.batch.commands:
            kind = type(command)
            if kind is Signed or kind in AUDITED:
                self._seen.append(self._before(command))
            elif kind is NoteAct:
                self._seen.append(_PendingCommand(command, True, "", None, frozenset()))
            elif isinstance(command, RegisterWorker) and self._is_new_release(command.spec):
                self._seen.append(_PendingCommand(command, False, "", None, frozenset()))

    def _before(self, command: Any) -> _PendingCommand:
        is_signed = isinstance(command, Signed)
        inner = decode_command(msgspec.Raw(command.command)) if is_signed else command
        if type(inner) not in AUDITED:
            return _PendingCommand(inner, is_signed, "", None, frozenset())
        target, before = AUDITED[type(inner)][1](self._state, inner)
        things = frozenset(_touched(self._state, inner))
        undo_entry = self._state.tables.undo_log.entries.get(getattr(inner, "undo_id", 0))
        return _PendingCommand(inner, is_signed, target, _to_json_types(before), things, undo_entry)

    def take(self, step: Step) -> list[OperatorAction]:
        """Records and returns the actions of the entry that was just applied."""
        if not self._seen:
            return []
        state, signed = self._state, [one for one in self._seen if one.is_signed]
        new = list(state.tables.audit.after(self._number))[::-1]
        self._number = state.tables.audit.last_number
        acts = [_of_trail(entry, step.index, signed) for entry in new]
        for one in self._seen:
            if isinstance(one.command, RegisterWorker):
                acts.append(self._registered(step.index, one.command.spec))
                continue
            is_part = self._is_part(one.command)
            if one.is_signed or is_part or not one.target:
                continue
            action, audit_view = AUDITED[type(one.command)]
            after = _to_json_types(audit_view(state, one.command)[1])
            if one.before == after and after is not None:
                continue  # it was refused, or changed nothing
            is_lost = isinstance(one.command, RemoveWorker) and one.command.lost
            by = CLUSTER if is_lost or views.access_activation(state) is not None else ""
            things = (
                one.things
                | _named(one.target)
                | _queue_and_task(one.before)
                | _queue_and_task(after)
            )
            what = action, one.target, one.before, after
            acts.append(OperatorAction(step.index, state.now_ms, by, *what, things, one.deed))
        self.found.extend(acts)
        return acts

    def _is_new_release(self, spec: WorkerSpec) -> bool:
        """Returns whether a worker's tasks or release differ from the previous worker's for the
        same queues. A rolling restart is thus reported once."""
        last = self._offers.get(spec.queues)
        return last is None or (last.tasks, last.labels.get(RELEASE)) != (
            spec.tasks,
            spec.labels.get(RELEASE),
        )

    def _registered(self, index: int, spec: WorkerSpec) -> OperatorAction:
        last = self._offers.get(spec.queues, spec)
        self._offers[spec.queues] = spec
        shown = {
            "release": spec.labels.get(RELEASE),
            "with": sorted({*spec.tasks} - {*last.tasks}),
            "without": sorted({*last.tasks} - {*spec.tasks}),
        }
        things = {NamedResource("queue", name) for name in spec.queues}
        things |= {NamedResource("task", name) for name in (*spec.tasks, *last.tasks)}
        target, now_ms = f"worker {spec.name}", self._state.now_ms
        return OperatorAction(index, now_ms, CLUSTER, CAME, target, None, shown, frozenset(things))

    def _is_part(self, command: Any) -> bool:
        """Returns whether the command continues a bulk request. Only the first command names its
        author."""
        request = (type(command), getattr(command, "undo_id", 0))
        is_known = request in self._parted
        if request[1]:
            self._parted.add(request)
        return is_known

    def actions_affecting(self, thing: NamedResource, limit: int) -> list[OperatorAction]:
        """Returns up to `limit` recent actions that affect `thing`, newest first, plus older
        setting changes that still apply, up to twice `limit` in all. The cluster's own removals of
        workers are capped so that they do not crowd out operators' actions."""
        found, leaving, things = list[OperatorAction](), 0, {thing, *_templates(self._state, thing)}
        holders, changed = set(_holders(self._state, thing)), set[tuple[str, str]]()
        for act in reversed(self.found):
            if len(found) == 2 * limit:
                break
            is_of_holder = act.action == CHANGE and not holders.isdisjoint(_named(act.target))
            if not is_of_holder and not any(map(act.affects, things)):
                continue
            still_holds = act.settings - changed
            changed |= still_holds
            is_leaving = act.by == CLUSTER and act.action != CAME
            leaving += is_leaving
            if still_holds or (len(found) < limit and (not is_leaving or leaving <= limit // 3)):
                found.append(act)
        return found


def _holders(state: State, thing: NamedResource) -> Iterator[NamedResource]:
    """Yields the queues, tasks, tenants and keys whose pauses and limits apply to `thing`'s
    jobs."""
    for spec in islice(state.tables.specs, SPECS_SCANNED_MAX):
        if thing.has(spec):
            tenant, dot, _ = spec.queue.partition(".")
            yield from (NamedResource("queue", spec.queue), NamedResource("queue", EVERY))
            yield NamedResource("tenant", tenant if dot else "default")
            yield NamedResource("task", spec.name)
            yield NamedResource("task", display_name(own_task((spec.queue, spec.name))))
    jobs = state.tables.jobs
    for job_id, row in islice(state.tables.job_keys.jobs.items(), KEYED_SCANNED_MAX):
        job = jobs.find(job_id)
        if job is not None and thing.has(job.spec_row.spec):
            for key in row.keys.keys:
                yield from (
                    NamedResource("key", key.name),
                    NamedResource("key", f"{key.name} {key.value}"),
                )


def _templates(state: State, thing: NamedResource) -> Iterator[NamedResource]:
    """Yields the templates that the jobs of a queue or task (`thing`) name in their tags. A tag
    omits the tenant, so each name is yielded with and without the tenant's prefix."""
    for spec in islice(state.tables.specs, SPECS_SCANNED_MAX):
        if thing.has(spec):
            tenant, dot, _ = spec.queue.partition(".")
            for tag in spec.tags:
                kind, _, version = tag.partition(":")
                if kind == "template":
                    name = version.rpartition("@")[0]
                    yield from (
                        NamedResource(kind, name),
                        NamedResource(kind, f"{tenant}{dot}{name}"),
                    )


def _of_trail(entry: Entry, index: int, seen: Iterable[_PendingCommand]) -> OperatorAction:
    before, after = msgspec.json.decode(entry.before), msgspec.json.decode(entry.after)
    own = [one for one in seen if one.target == entry.target]
    things = _named(entry.target).union(
        _queue_and_task(before), _queue_and_task(after), *(one.things for one in own)
    )
    undo_entry = own[0].deed if own else None
    return OperatorAction(
        index, entry.at_ms, entry.by, entry.action, entry.target, before, after, things, undo_entry
    )


def _to_json_types(shown: Any) -> Any:
    """Converts a value to plain JSON types, as in the audit trail."""
    return msgspec.json.decode(msgspec.json.encode(shown))


def _named(target: str) -> frozenset[NamedResource]:
    """Returns the resource that an audit target names: `limit of queue mail` gives queue `mail`."""
    kind, _, name = target.removeprefix("limit of ").partition(" ")
    return frozenset({NamedResource(kind, name)})


def _queue_and_task(value: Any) -> frozenset[NamedResource]:
    """Returns the queue and task that an audited value, such as a schedule, names."""
    if not isinstance(value, dict):
        return frozenset()
    return frozenset(
        NamedResource(kind, value[kind])
        for kind in ("queue", "task")
        if isinstance(value.get(kind), str)
    )


def _touched(state: State, command: Any) -> Iterator[NamedResource]:
    """Yields the queues and tasks of the jobs or the worker that a command names."""
    if (worker_id := getattr(command, "worker_id", None)) is not None:
        worker = views.worker(state, worker_id)
        if worker is not None:
            yield from (NamedResource("queue", name) for name in worker.spec.queues)
            yield from (NamedResource("task", name) for name in worker.spec.tasks)
    if isinstance(command, Undo):
        yield from _restored(state, command)
    job_ids = getattr(command, "job_ids", None) or [getattr(command, "job_id", 0)]
    for job_id in job_ids[:JOBS_SCANNED_MAX]:
        job = views.job(state, job_id)
        if job is not None:
            yield NamedResource("queue", job.spec.queue)
            yield NamedResource("task", job.spec.name)


def _restored(state: State, command: Undo) -> Iterator[NamedResource]:
    """Yields the queues, tasks and schedule that an undo command restores."""
    page = state.tables.undo_log.pages.get(command.undo_id, {}).get(command.page)
    if page is None or page.kind in APART:
        return
    if page.kind == "schedule":
        schedule = schedule_of(page.data)
        yield NamedResource("schedule", schedule.id)
        specs = [schedule.spec]
    else:
        letters = islice(page.before_image().jobs(), JOBS_SCANNED_MAX)
        specs = [letter.job.spec_row.spec for letter in letters]
    for spec in specs:
        yield NamedResource("queue", spec.queue)
        yield NamedResource("task", spec.name)


# -- operator action text --------------------------------------------------------------------------
# Describes an operator's action in words, such as `concurrency of queue mail from 50 to 5`.

PAST = {
    "backfill": "backfilled", "cancel": "cancelled", "change": "changed", "delete": "deleted",
    "drain": "drained", "pause": "paused", "purge": "purged", "remake": "remade",
    "remove": "removed", "resume": "resumed", "retry": "retried", "stop backfill": "stopped a "
    "backfill of", "store": "stored", "trigger": "triggered",
}  # fmt: skip
UNLIMITED = ("concurrency", "jobs_max", "rate")  # where 0 means that there is no limit
COUNTERS = ("version",)  # changes to these fields are not reported
CHANGES_MAX = 5
CHARACTERS_MAX = 80


def words_of(act: OperatorAction) -> str:
    """Describes an action in one line, with control characters replaced so that it is safe to
    print."""
    words = _words_of(act)
    if act.deed is not None and act.action != "undo":
        words += f" by {act.deed.action!r}, undo {act.deed.id}"
    return "".join(each if each.isprintable() else " " for each in words)


def _words_of(act: OperatorAction) -> str:
    target = act.target.removeprefix("limit of ")
    if act.action == "undo" and isinstance(act.before, dict):
        return f"undid {act.before['action']!r} of {act.before['jobs']}, {target}"
    if act.action == CAME:
        details = [f"{how} {_value(how, value)}" for how, value in act.after.items() if value]
        return ", ".join((f"{target} came", *details))
    if target.startswith("worker ") and isinstance(act.before, dict) and act.before.get("name"):
        target += f" ({act.before['name']})"
    did = f"{PAST.get(act.action, act.action)} {target}"
    if isinstance(act.after, dict) and target.endswith("..."):  # too many to be named
        return f"{did} ({act.after.get('asked') or act.after.get('jobs')} in all)"
    if act.action not in ("change", "store") or not isinstance(act.after or act.before, dict):
        return did
    before, after = act.before or {}, act.after or {}
    if act.action == "store" and not before:
        return f"created {target}"
    changes = [_change(*each, target) for each in _changes(before, after) if each[0] != "note"]
    if len(changes) > CHANGES_MAX:
        changes[CHANGES_MAX:] = [f"{len(changes) - CHANGES_MAX} more changes"]
    note, was = after.get("note"), before.get("note")
    return (", ".join(changes) or did) + (
        f' ("{_value("note", note)}")' if note and note != was else ""
    )


def _changes(before: dict[str, Any], after: dict[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    for name in dict.fromkeys((*before, *after)):
        old, new = before.get(name), after.get(name)
        if isinstance(old, dict) and isinstance(new, dict):
            yield from _changes(old, new)
        elif none_if_empty(old) != none_if_empty(new) and name not in COUNTERS:
            yield name, old, new


def _change(name: str, old: Any, new: Any, target: str) -> str:
    if name in ("paused", "paused_ms"):
        return f"{'paused' if new else 'resumed'} {target}"
    field = name.removesuffix("_crc32").replace("_", " ")
    if name.endswith("_crc32"):
        return f"changed the {field} of {target}"
    return f"{field} of {target} from {_value(name, old)} to {_value(name, new)}"


def _value(name: str, value: Any) -> str:
    if none_if_empty(value) is None and name in UNLIMITED:
        return "unlimited"
    if name == "rate" and isinstance(value, list):
        rate = Rate(*value)
        return f"{rate_text(rate)}" + (f" ({rate.burst} at once)" if rate.burst else "")
    if name.endswith("_ms") and isinstance(value, int):
        return utc(value) if value > 1 << 40 else f"{value / 1000:g} s"
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        value = ", ".join(value)
    text = "nothing" if none_if_empty(value) is None else str(value)
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 3] + "..."
