"""Extracts operators' actions from a replayed log, with the queues and tasks that they affected,
and describes the actions in words.

With access control, the audit trail names who acted. Without it, the actions are anonymous.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

import msgspec
from msgspec import Struct

from cluster.backup.log_archive import format_utc
from cluster.machine import views
from cluster.machine.commands import decode_command
from cluster.machine.reducers.audit.apply_and_audit import AUDITED
from cluster.machine.reducers.tenants.task_names import task_display_name
from cluster.machine.reducers.undo.deleted_schedules import decode_schedule
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import NoteAct, Signed
from cluster.machine.stored.audit.rows import Entry
from cluster.machine.stored.limits.rows import Rate
from cluster.machine.stored.limits.tables.limits import rate_text
from cluster.machine.stored.queues.rows import ALL_QUEUES
from cluster.machine.stored.tenants.task_names import tenant_task_name
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.rows import UndoEntry
from cluster.machine.stored.undo.tables import LIST_ONLY_KINDS
from cluster.machine.stored.workers.commands import RegisterWorker, RemoveWorker
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.parsing.app_release_label import RELEASE_LABEL
from quorate.wire.parsing.encoded_attributes import templates_in

from .condition_language import NamedResource
from .recorded_log import AppliedEntry

ACTIONS_MAX = 10_000
SPECS_SCANNED_MAX = 10_000
KEYED_SCANNED_MAX = 10_000  # the oldest jobs that have keys
JOBS_SCANNED_MAX = 20  # jobs sampled from a bulk command
REGISTER = "register"  # a worker
CHANGE = "change"
CLUSTER_ACTOR = "the cluster"  # by itself: it removes lost workers, for instance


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

    def affects(self, resource: NamedResource) -> bool:
        """Returns whether the action affects `resource`, directly or through a wildcard such as all
        queues."""
        return resource in self.things or NamedResource(resource.kind, ALL_QUEUES) in self.things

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
    is_empty = not any(value) if isinstance(value, list) else not value
    return None if is_empty else value


class _PendingCommand(Struct):
    """A command that is about to be applied."""

    command: Any
    is_signed: bool
    target: str
    before: Any
    things: frozenset[NamedResource]
    deed: UndoEntry | None = None


class ActionCollector:
    """Collects actions during a replay. Call `observe` before each entry and `collect` after it."""

    def __init__(self, state: State) -> None:
        self.actions: deque[OperatorAction] = deque(maxlen=ACTIONS_MAX)
        self._state = state
        self._last_audit_number = state.tables.audit.last_number
        self._pending: list[_PendingCommand] = []
        self._bulk_requests: set[tuple[type, int]] = (
            set()
        )  # bulk requests that span several commands
        self._latest_specs = {  # the latest worker's spec for each set of queues
            worker.spec.queues: worker.spec for worker in state.tables.workers.values()
        }
        self.actions.extend(_from_audit_entry(entry, 0, ()) for entry in state.tables.audit.rows())

    def observe(self, step: AppliedEntry) -> None:
        """Captures the state that the entry's audited commands are about to change."""
        self._pending = []
        for command in step.batch.commands:
            kind = type(command)
            if kind is Signed or kind in AUDITED:
                self._pending.append(self._capture_before(command))
            elif kind is NoteAct:
                self._pending.append(_PendingCommand(command, True, "", None, frozenset()))
            elif isinstance(command, RegisterWorker) and self._is_new_release(command.spec):
                self._pending.append(_PendingCommand(command, False, "", None, frozenset()))

    def _capture_before(self, command: Any) -> _PendingCommand:
        is_signed = isinstance(command, Signed)
        inner = decode_command(msgspec.Raw(command.command)) if is_signed else command
        if type(inner) not in AUDITED:
            return _PendingCommand(inner, is_signed, "", None, frozenset())
        target, before = AUDITED[type(inner)][1](self._state, inner)
        resources = frozenset(_affected_resources(self._state, inner))
        undo_entry = self._state.tables.undo_log.entries.get(getattr(inner, "undo_id", 0))
        return _PendingCommand(
            command=inner,
            is_signed=is_signed,
            target=target,
            before=_to_json_types(before),
            things=resources,
            deed=undo_entry,
        )

    def collect(self, step: AppliedEntry) -> list[OperatorAction]:
        """Records and returns the actions of the entry that was just applied."""
        if not self._pending:
            return []
        state, signed = self._state, [pending for pending in self._pending if pending.is_signed]
        new_entries = list(state.tables.audit.after(self._last_audit_number))[::-1]
        self._last_audit_number = state.tables.audit.last_number
        actions = [_from_audit_entry(entry, step.index, signed) for entry in new_entries]
        for pending in self._pending:
            if isinstance(pending.command, RegisterWorker):
                actions.append(self._registration_action(step.index, pending.command.spec))
                continue
            is_part = self._continues_bulk_request(pending.command)
            if pending.is_signed or is_part or not pending.target:
                continue
            action, audit_view = AUDITED[type(pending.command)]
            after = _to_json_types(audit_view(state, pending.command)[1])
            if pending.before == after and after is not None:
                continue  # it was refused, or changed nothing
            is_lost = isinstance(pending.command, RemoveWorker) and pending.command.lost
            by = CLUSTER_ACTOR if is_lost or views.access_activation(state) is not None else ""
            resources = (
                pending.things
                | _target_resource(pending.target)
                | _queue_and_task(pending.before)
                | _queue_and_task(after)
            )
            actions.append(
                OperatorAction(
                    index=step.index,
                    at_ms=state.now_ms,
                    by=by,
                    action=action,
                    target=pending.target,
                    before=pending.before,
                    after=after,
                    things=resources,
                    deed=pending.deed,
                )
            )
        self.actions.extend(actions)
        return actions

    def _is_new_release(self, spec: WorkerSpec) -> bool:
        """Returns whether a worker's tasks or release differ from the previous worker's for the
        same queues. A rolling restart is thus reported once."""
        previous_spec = self._latest_specs.get(spec.queues)
        return previous_spec is None or (
            previous_spec.tasks,
            previous_spec.labels.get(RELEASE_LABEL),
        ) != (
            spec.tasks,
            spec.labels.get(RELEASE_LABEL),
        )

    def _registration_action(self, index: int, spec: WorkerSpec) -> OperatorAction:
        previous_spec = self._latest_specs.get(spec.queues, spec)
        self._latest_specs[spec.queues] = spec
        details = {
            "release": spec.labels.get(RELEASE_LABEL),
            "with": sorted({*spec.tasks} - {*previous_spec.tasks}),
            "without": sorted({*previous_spec.tasks} - {*spec.tasks}),
        }
        resources = {NamedResource("queue", name) for name in spec.queues}
        resources |= {NamedResource("task", name) for name in (*spec.tasks, *previous_spec.tasks)}
        target, now_ms = f"worker {spec.name}", self._state.now_ms
        return OperatorAction(
            index=index,
            at_ms=now_ms,
            by=CLUSTER_ACTOR,
            action=REGISTER,
            target=target,
            before=None,
            after=details,
            things=frozenset(resources),
        )

    def _continues_bulk_request(self, command: Any) -> bool:
        """Returns whether the command continues a bulk request. Only the first command names its
        author."""
        request = (type(command), getattr(command, "undo_id", 0))
        is_known = request in self._bulk_requests
        if request[1]:
            self._bulk_requests.add(request)
        return is_known

    def actions_affecting(self, resource: NamedResource, limit: int) -> list[OperatorAction]:
        """Returns up to `limit` recent actions that affect `resource`, newest first, plus older
        setting changes that still apply, up to twice `limit` in all. The cluster's own removals of
        workers are capped so that they do not crowd out operators' actions."""
        found, removals, resources = (
            list[OperatorAction](),
            0,
            {resource, *_templates(self._state, resource)},
        )
        limit_scopes, changed = set(_limit_scopes(self._state, resource)), set[tuple[str, str]]()
        for action in reversed(self.actions):
            if len(found) == 2 * limit:
                break
            changes_scope = action.action == CHANGE and not limit_scopes.isdisjoint(
                _target_resource(action.target)
            )
            if not changes_scope and not any(map(action.affects, resources)):
                continue
            still_in_effect = action.settings - changed
            changed |= still_in_effect
            is_removal = action.by == CLUSTER_ACTOR and action.action != REGISTER
            removals += is_removal
            if still_in_effect or (
                len(found) < limit and (not is_removal or removals <= limit // 3)
            ):
                found.append(action)
        return found


def _limit_scopes(state: State, resource: NamedResource) -> Iterator[NamedResource]:
    """Yields the queues, tasks, tenants and keys whose pauses and limits apply to `resource`'s
    jobs."""
    for spec in islice(state.tables.specs, SPECS_SCANNED_MAX):
        if resource.matches(spec):
            tenant, dot, _ = spec.queue.partition(".")
            yield from (NamedResource("queue", spec.queue), NamedResource("queue", ALL_QUEUES))
            yield NamedResource("tenant", tenant if dot else "default")
            yield NamedResource("task", spec.name)
            yield NamedResource(
                "task", task_display_name(tenant_task_name((spec.queue, spec.name)))
            )
    jobs = state.tables.jobs
    for job_id, row in islice(state.tables.job_keys.jobs.items(), KEYED_SCANNED_MAX):
        job = jobs.find(job_id)
        if job is not None and resource.matches(job.spec_row.spec):
            for key in row.keys.keys:
                yield from (
                    NamedResource("key", key.name),
                    NamedResource("key", f"{key.name} {key.value}"),
                )


def _templates(state: State, resource: NamedResource) -> Iterator[NamedResource]:
    """Yields the templates that the jobs of a queue or task (`resource`) name in their tags. A tag
    omits the tenant, so each name is yielded with and without the tenant's prefix."""
    for spec in islice(state.tables.specs, SPECS_SCANNED_MAX):
        if resource.matches(spec):
            tenant, dot, _ = spec.queue.partition(".")
            for version in templates_in(spec.tags):
                name = version.rpartition("@")[0]
                yield NamedResource("template", name)
                yield NamedResource("template", f"{tenant}{dot}{name}")


def _from_audit_entry(
    entry: Entry, index: int, pending_commands: Iterable[_PendingCommand]
) -> OperatorAction:
    before, after = msgspec.json.decode(entry.before), msgspec.json.decode(entry.after)
    matching = [pending for pending in pending_commands if pending.target == entry.target]
    resources = _target_resource(entry.target).union(
        _queue_and_task(before), _queue_and_task(after), *(pending.things for pending in matching)
    )
    undo_entry = matching[0].deed if matching else None
    return OperatorAction(
        index=index,
        at_ms=entry.at_ms,
        by=entry.by,
        action=entry.action,
        target=entry.target,
        before=before,
        after=after,
        things=resources,
        deed=undo_entry,
    )


def _to_json_types(value: Any) -> Any:
    """Converts a value to plain JSON types, as in the audit trail."""
    return msgspec.json.decode(msgspec.json.encode(value))


def _target_resource(target: str) -> frozenset[NamedResource]:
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


def _affected_resources(state: State, command: Any) -> Iterator[NamedResource]:
    """Yields the queues and tasks of the jobs or the worker that a command names."""
    if (worker_id := getattr(command, "worker_id", None)) is not None:
        worker = views.worker(state, worker_id)
        if worker is not None:
            yield from (NamedResource("queue", name) for name in worker.spec.queues)
            yield from (NamedResource("task", name) for name in worker.spec.tasks)
    if isinstance(command, Undo):
        yield from _restored_resources(state, command)
    job_ids = getattr(command, "job_ids", None) or [getattr(command, "job_id", 0)]
    for job_id in job_ids[:JOBS_SCANNED_MAX]:
        job = views.job(state, job_id)
        if job is not None:
            yield NamedResource("queue", job.spec.queue)
            yield NamedResource("task", job.spec.name)


def _restored_resources(state: State, command: Undo) -> Iterator[NamedResource]:
    """Yields the queues, tasks and schedule that an undo command restores."""
    page = state.tables.undo_log.pages.get(command.undo_id, {}).get(command.page)
    if page is None or page.kind in LIST_ONLY_KINDS:
        return
    if page.kind == "schedule":
        schedule = decode_schedule(bytes(page.data))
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

PAST_TENSE = {
    "backfill": "backfilled", "cancel": "cancelled", "change": "changed", "delete": "deleted",
    "drain": "drained", "pause": "paused", "purge": "purged", "remake": "remade",
    "remove": "removed", "resume": "resumed", "retry": "retried", "stop backfill": "stopped a "
    "backfill of", "store": "stored", "trigger": "triggered",
}  # fmt: skip
UNLIMITED = ("concurrency", "jobs_max", "rate")  # where 0 means that there is no limit
COUNTERS = ("version",)  # changes to these fields are not reported
CHANGES_MAX = 5
CHARACTERS_MAX = 80


def describe_action(action: OperatorAction) -> str:
    """Describes an action in one line, with control characters replaced so that it is safe to
    print."""
    words = _describe_action(action)
    if action.deed is not None and action.action != "undo":
        words += f" by {action.deed.action!r}, undo {action.deed.id}"
    return "".join(each if each.isprintable() else " " for each in words)


def _describe_action(action: OperatorAction) -> str:
    target = action.target.removeprefix("limit of ")
    if action.action == "undo" and isinstance(action.before, dict):
        return f"undid {action.before['action']!r} of {action.before['jobs']}, {target}"
    if action.action == REGISTER:
        details = [
            f"{how} {_format_value(how, value)}" for how, value in action.after.items() if value
        ]
        return ", ".join((f"{target} came", *details))
    if (
        target.startswith("worker ")
        and isinstance(action.before, dict)
        and action.before.get("name")
    ):
        target += f" ({action.before['name']})"
    summary = f"{PAST_TENSE.get(action.action, action.action)} {target}"
    if isinstance(action.after, dict) and target.endswith("..."):  # too many to be named
        return f"{summary} ({action.after.get('asked') or action.after.get('jobs')} in all)"
    if action.action not in ("change", "store") or not isinstance(
        action.after or action.before, dict
    ):
        return summary
    before, after = action.before or {}, action.after or {}
    if action.action == "store" and not before:
        return f"created {target}"
    changes = [
        _describe_change(*each, target) for each in _changes(before, after) if each[0] != "note"
    ]
    if len(changes) > CHANGES_MAX:
        changes[CHANGES_MAX:] = [f"{len(changes) - CHANGES_MAX} more changes"]
    note, old_note = after.get("note"), before.get("note")
    return (", ".join(changes) or summary) + (
        f' ("{_format_value("note", note)}")' if note and note != old_note else ""
    )


def _changes(before: dict[str, Any], after: dict[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    for name in dict.fromkeys((*before, *after)):
        old, new = before.get(name), after.get(name)
        if isinstance(old, dict) and isinstance(new, dict):
            yield from _changes(old, new)
        elif none_if_empty(old) != none_if_empty(new) and name not in COUNTERS:
            yield name, old, new


def _describe_change(name: str, old: Any, new: Any, target: str) -> str:
    if name in ("paused", "paused_ms"):
        return f"{'paused' if new else 'resumed'} {target}"
    field = name.removesuffix("_crc32").replace("_", " ")
    if name.endswith("_crc32"):
        return f"changed the {field} of {target}"
    return f"{field} of {target} from {_format_value(name, old)} to {_format_value(name, new)}"


def _format_value(name: str, value: Any) -> str:
    if none_if_empty(value) is None and name in UNLIMITED:
        return "unlimited"
    if name == "rate" and isinstance(value, list):
        rate = Rate(*value)
        return f"{rate_text(rate)}" + (f" ({rate.burst} at once)" if rate.burst else "")
    if name.endswith("_ms") and isinstance(value, int):
        return format_utc(value) if value > 1 << 40 else f"{value / 1000:g} s"
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        value = ", ".join(value)
    text = "nothing" if none_if_empty(value) is None else str(value)
    return text if len(text) <= CHARACTERS_MAX else text[: CHARACTERS_MAX - 3] + "..."
