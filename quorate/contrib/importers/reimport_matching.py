"""Matches the entries of a file that is imported again with the schedules stored from it.

A crontab line has no name, so it is matched by content: first by the whole line, then by its
command, by its comment, and by its time if the command is similar. If that is ambiguous, the line
becomes a new schedule and the old one is paused, so that the two never both run.
"""

import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import SequenceMatcher
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Literal
from unicodedata import normalize

import msgspec

from ...wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ...wire.parsing.schedule_fields import SCHEDULE_ID
from .import_plan import ABOUT_TAG_PREFIX, DISABLED_NOTE, PlannedSchedule

if TYPE_CHECKING:
    from ...wire.schedules import ScheduleView

SOURCE = "imported-from:"
REMOVED_NOTE = "it left"  # starts the stored note of a schedule that an import has paused
SIMILARITY_MIN = 0.6  # the similarity at which two commands count as the same
SIMILARITY_CHARACTERS_MAX = 1_000
NAME_CHARACTERS_MAX = 40  # limits a schedule id that is derived from a comment or command

Key = Callable[[Mapping[str, Any]], Any]


CONTENT = "imported-as:"  # followed by a hash of the name and a short hash of each part
HASH_CHARACTERS = 4  # 24 bits; all parts together have to fit into a tag
ABSENT = "." * HASH_CHARACTERS

# Fields that are updated together. Add new parts at the end, because stored tags use this order.
PARTS = (
    ("schedule", "every_seconds", "anchor", "at", "any_of", "timezone"), ("name",), ("payload",),
    ("tags",), ("overlap",), ("catchup",), ("max_retries",), ("timeout_seconds",), ("requires",),
    ("queue",), ("priority",), ("jitter_seconds",), ("paused", "note"), ("retry",),
    ("total_timeout_seconds",), ("catchup_window_seconds",), ("resources",), ("start_at",),
    ("end_at",), ("max_executions",), ("on_success",), ("queue_timeout_seconds",), ("dst",),
)  # fmt: skip
_HASHED_FIELDS = frozenset(name for part in PARTS for name in part)


class ImportAction(msgspec.Struct, frozen=True, kw_only=True):
    """The action that an import takes for one schedule.

    `before` is the stored schedule with this id, and `changes` are the fields that have changed in
    the source since the last import.
    """

    does: Literal["create", "change", "keep", "pause"]
    id: str
    planned: PlannedSchedule | None = None
    body: Mapping[str, Any] = {}
    before: ScheduleView | None = None
    changes: Mapping[str, Any] = {}

    @property
    def resumes(self) -> bool:
        """Whether an import paused the schedule, and the source has now enabled it again."""
        if self.does == "pause" or self.before is None or self.body.get("paused"):
            return False
        return self.before.paused and (self.before.note or "").startswith(
            (REMOVED_NOTE, DISABLED_NOTE)
        )

    @property
    def runs_on(self) -> bool:
        """Whether the schedule keeps running although the source has disabled its entry since the
        last import. Disabling the old entry is the usual last step of a migration.
        """
        is_off = self.does == "change" and bool(self.changes.get("paused"))
        return is_off and self.before is not None and not self.before.paused


def is_paused_as_removed(view: ScheduleView) -> bool:
    return view.paused and (view.note or "").startswith(REMOVED_NOTE)


def was_reported_removed(step: ImportAction) -> bool:
    """Returns whether an earlier import has already reported that the entry was removed."""
    return step.does == "pause" and step.before is not None and is_paused_as_removed(step.before)


def source_tag(source: str) -> str:
    """Returns the tag of every schedule that was imported from this source."""
    tag = SOURCE + " ".join(source.split())
    if len(tag) <= LABEL_CHARACTERS_MAX:
        return tag
    end = tag[len(SOURCE) + 13 - LABEL_CHARACTERS_MAX :]
    return f"{SOURCE}{short_hash(tag)}…{end.strip()}"


def plan_actions(
    planned: Sequence[PlannedSchedule],
    source: str,
    stored: Sequence[ScheduleView],
    unread: Iterable[str] = (),
) -> list[ImportAction]:
    """Returns the steps for one source. `stored` are all existing schedules. `unread` are the names
    of refused entries, which are still in the source and must not be treated as removed."""
    tag = source_tag(source)
    imported = [view for view in stored if tag in view.tags]
    fingerprints = [entry_fingerprint(entry) for entry in planned]
    matches = _match_entries(planned, fingerprints, imported)
    _match_lines(
        planned, matches, [v for v in stored if _lacks_source_tag(v)], _job_key, may_repeat=True
    )
    used_ids = {view.schedule_id for view in stored}
    result = []
    for index, (entry, fingerprint) in enumerate(zip(planned, fingerprints, strict=True)):
        body = {**entry.body, "tags": [*(entry.body.get("tags") or ()), tag, fingerprint]}
        if before := matches.get(index):
            step = ImportAction(
                does="keep" if fingerprint in before.tags else "change",
                id=before.schedule_id,
                planned=entry,
                body=body,
                before=before,
                changes=_changes(before, fingerprint, body),
            )
        else:
            step = ImportAction(
                does="create", id=_new_id(entry, source, used_ids), planned=entry, body=body
            )
            used_ids.add(step.id)
        result.append(step)
    planned_ids = {step.id for step in result}
    names = {name_tag(name) for name in unread}
    removed = [
        view
        for view in imported
        if view.schedule_id not in planned_ids and names.isdisjoint(map(name_part, view.tags))
    ]
    return [
        *result,
        *(ImportAction(does="pause", id=view.schedule_id, before=view) for view in removed),
    ]


def find_duplicates(
    planned: Sequence[PlannedSchedule], source: str, stored: Iterable[ScheduleView]
) -> list[tuple[str, str]]:
    """Finds the schedules that seem to come from the same file under another source name.

    Returns pairs of schedule id and source name. Importing the file again would run these schedules
    twice.
    """
    tag, fingerprints = source_tag(source), [entry_fingerprint(each) for each in planned]
    routings = {_routing_hash(each.body) for each in planned}
    lines = {(_routing_hash(each.body), _line_key(each.body)) for each in planned if not each.name}
    equal, moved = [], []
    for view in stored:
        other_tag = next((tag for tag in view.tags if tag.startswith(SOURCE)), tag)
        if view.paused or other_tag == tag:
            continue
        body = _fields(view)
        if (_routing_hash(body), _line_key(body)) in lines or not set(fingerprints).isdisjoint(
            view.tags
        ):
            equal.append(view)
        elif _path(other_tag) == _path(tag) != "" and _routing_hash(body) in routings:
            moved.append(view)  # A container or CI runner has a new host name each time.
    duplicates = [*equal, *_match_entries(planned, fingerprints, moved).values()]
    return [
        (view.schedule_id, other_tag.removeprefix(SOURCE))
        for view in duplicates
        for other_tag in view.tags
        if other_tag.startswith(SOURCE)
    ]


def _path(tag: str) -> str:
    """Returns the file path in a source tag, without the host. The result is empty for a source
    named by --source."""
    _, _, path = tag.removeprefix(SOURCE).partition(":")
    return path if path.startswith("/") and not path.startswith("//") else ""


def _routing_hash(body: Mapping[str, Any]) -> str:
    """Returns a hash of the queue and labels that select the workers."""
    return short_hash([body.get("queue") or "default", body.get("requires") or {}])


def _changes(before: ScheduleView, fingerprint: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the changed fields. Tags that were added by hand are kept."""
    old_fingerprint = next((tag for tag in before.tags if tag.startswith(CONTENT)), "")
    manual_tags = [
        tag for tag in before.tags if not tag.startswith((ABOUT_TAG_PREFIX, SOURCE, CONTENT))
    ]
    tags = list(dict.fromkeys([*manual_tags, *body["tags"]]))
    return {**changed_fields(old_fingerprint, fingerprint, body), "tags": tags}


def _lacks_source_tag(view: ScheduleView) -> bool:
    """Returns whether an active schedule has no source tag, perhaps because its tags were
    replaced."""
    return not view.paused and not any(tag.startswith(SOURCE) for tag in view.tags)


def _match_entries(
    planned: Sequence[PlannedSchedule],
    fingerprints: Sequence[str],
    imported: Sequence[ScheduleView],
) -> dict[int, ScheduleView]:
    """Returns the matching stored schedule for each index of `planned` that has one."""
    matches: dict[int, ScheduleView] = {}
    pools = (
        [v for v in imported if not is_paused_as_removed(v)],
        [v for v in imported if is_paused_as_removed(v)],
    )
    for pool in pools:  # Active schedules are matched before those that an import has paused.
        _match_equal(fingerprints, matches, pool)
    for pool in pools:
        _match_names(planned, fingerprints, matches, pool)
        _match_lines(planned, matches, pool, _line_key, may_repeat=True)
        _match_lines(planned, matches, pool, _task_hash)
        _match_lines(planned, matches, pool, _description_tag)
        _match_lines(planned, matches, pool, _timing_key, _are_similar)
    return matches


def _unmatched(
    matches: Mapping[int, ScheduleView], pool: Iterable[ScheduleView]
) -> list[ScheduleView]:
    matched_ids = {view.schedule_id for view in matches.values()}
    return [view for view in pool if view.schedule_id not in matched_ids]


def _match_equal(
    fingerprints: Sequence[str], matches: dict[int, ScheduleView], pool: Sequence[ScheduleView]
) -> None:
    """Matches each unmatched entry with a schedule that has the same fingerprint, and adds the
    match to `matches`. Identical lines each get their own schedule, in any order.
    """
    by_tag: dict[str, list[ScheduleView]] = {}
    for view in pool:
        for tag in view.tags:
            by_tag.setdefault(tag, []).append(view)
    for index, tag in enumerate(fingerprints):
        if index not in matches and (same := by_tag.get(tag)):
            matches[index] = same.pop()


def _match_names(
    planned: Sequence[PlannedSchedule],
    fingerprints: Sequence[str],
    matches: dict[int, ScheduleView],
    pool: Sequence[ScheduleView],
) -> None:
    by_name = {
        name_part(tag): view
        for view in _unmatched(matches, pool)
        for tag in view.tags
        if tag.startswith(CONTENT)
    }
    for index, entry in enumerate(planned):
        is_unmatched = entry.name and index not in matches
        if is_unmatched and (view := by_name.pop(name_part(fingerprints[index]), None)):
            matches[index] = view


def _match_lines(
    planned: Sequence[PlannedSchedule],
    matches: dict[int, ScheduleView],
    pool: Sequence[ScheduleView],
    key: Key,
    accepts: Callable[[Mapping[str, Any], Mapping[str, Any]], bool] = lambda one, other: True,
    *,
    may_repeat: bool = False,
) -> None:
    """Matches crontab lines with schedules by `key`, and adds the matches to `matches`.

    A key must belong to exactly one line and one schedule. With `may_repeat`, several lines and
    schedules with the same key are matched in order.
    """
    lines: dict[Any, list[int]] = {}
    for index, entry in enumerate(planned):
        if index not in matches and not entry.name:
            lines.setdefault(key(entry.body), []).append(index)
    if not lines:
        return
    views: dict[Any, list[ScheduleView]] = {}
    for view in _unmatched(matches, pool):
        views.setdefault(key(_fields(view)), []).append(view)
    for value, indexes in lines.items():
        candidates = views.get(value, [])
        if value is None or not (may_repeat or len(indexes) == len(candidates) == 1):
            continue
        for index, view in zip(indexes, candidates, strict=False):
            if accepts(planned[index].body, _fields(view)):
                matches[index] = view


def _fields(view: ScheduleView) -> dict[str, Any]:
    return {name: getattr(view, name) for name in _COMPARED_FIELDS}


_COMPARED_FIELDS = (
    *("name", "payload", "tags", "schedule", "every_seconds", "timezone", "queue", "requires"),
)


def _line_key(body: Mapping[str, Any]) -> Any:
    """Returns the time and command of a crontab line, without the variables above it."""
    return (_timing_key(body), _command(body)) if body.get("name") == "command" else None


def _job_key(body: Mapping[str, Any]) -> Any:
    """Returns the time, payload and workers of a crontab line."""
    if body.get("name") != "command":
        return None
    return short_hash([_timing_key(body), body.get("payload"), _routing_hash(body)])


def _task_hash(body: Mapping[str, Any]) -> str:
    return short_hash([body.get("name"), body.get("payload")])


def _description_tag(body: Mapping[str, Any]) -> str | None:
    return next((tag for tag in body.get("tags") or () if tag.startswith(ABOUT_TAG_PREFIX)), None)


def _timing_key(body: Mapping[str, Any]) -> tuple[Any, ...]:
    return body.get("schedule"), body.get("every_seconds"), body.get("timezone")


def _are_similar(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    first, second = (_command(body)[:SIMILARITY_CHARACTERS_MAX] for body in (one, other))
    return SequenceMatcher(None, first, second, autojunk=False).ratio() >= SIMILARITY_MIN


def _command(body: Mapping[str, Any]) -> str:
    """Returns the command without the shell and the leading `cd`, which most lines share."""
    payload = body.get("payload")
    command = payload.get("command") if isinstance(payload, Mapping) else None
    text = command[-1] if isinstance(command, (list, tuple)) and command else command
    return str(text or "").removeprefix("cd; ")


def _new_id(entry: PlannedSchedule, source: str, used_ids: set[str]) -> str:
    """Returns the entry's name if that is a free id, and otherwise a readable prefix and a hash. A
    name with a dot is not used, because the part before the dot would be read as a tenant."""
    is_valid_id = "." not in entry.name and re.match(SCHEDULE_ID, entry.name)
    if is_valid_id and entry.name not in used_ids:
        return entry.name
    label = (
        entry.name
        or (_description_tag(entry.body) or "").removeprefix(ABOUT_TAG_PREFIX)
        or _program(entry.body)
    )
    plain = normalize("NFKD", label).encode("ascii", "ignore").decode().lower()
    slug = re.sub(r"[^a-z0-9]+", "-", plain)[:NAME_CHARACTERS_MAX].strip("-") or "line"
    for number in range(len(used_ids) + 1):
        schedule_id = f"{slug}-{short_hash([source, entry.name, entry.body, number])[:6]}"
        if schedule_id not in used_ids:
            return schedule_id
    raise AssertionError("internal error: no unused id was found for an imported schedule")


def _program(body: Mapping[str, Any]) -> str:
    """Returns the name of a command line's main program: the first program that does more than
    prepare or guard another.
    """
    for part in re.split(r"&&|\|\||[;|(){}]", _command(body)):
        for word in part.split():
            name = word.rpartition("/")[2]
            if name in _GUARDS:
                break
            is_lock = name.endswith((".lock", ".lck"))  # the lock file that flock is given
            if "=" not in word and name[:1].isalpha() and name not in _PREFIXES and not is_lock:
                return name
    return str(body.get("name"))


_GUARDS = frozenset(["cd", "test", "[", "[[", "true", "export", "sleep", "source", "."])
_PREFIXES = frozenset([
    *("nice", "ionice", "flock", "env", "sudo", "sh", "bash", "exec", "if", "then", "command"),
    *("timeout", "chronic", "php", "python", "python3", "perl", "ruby", "node"),
])  # fmt: skip


def entry_fingerprint(each: PlannedSchedule) -> str:
    """Returns an imported entry's fingerprint, which is stored as a tag of its schedule.

    The next import compares fingerprints to see what changed in the source, and updates only those
    parts. Changes that were made by hand in the meantime, such as a calendar or more retries, are
    kept.
    """
    assert each.body.keys() <= _HASHED_FIELDS, each.body.keys() - _HASHED_FIELDS
    hashes = "".join(
        _part_hash({n: each.body[n] for n in part if n in each.body}) for part in PARTS
    )
    return f"{name_tag(each.name)}-{hashes.rstrip('.')}"


def name_tag(name: str) -> str:
    """Returns the prefix of the fingerprint tag of an entry with this name."""
    return f"{CONTENT}{short_hash(name)[:8]}"


def name_part(tag: str) -> str:
    return tag.rpartition("-")[0]


def changed_fields(before: str, after: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields that differ between two fingerprints, with their values in `body`, or None
    if they were removed. Without an old fingerprint, only timing, task and payload are updated."""
    old, new = (tag.rpartition("-")[2] for tag in (before, after))
    changed: dict[str, Any] = {}
    for index, part in enumerate(PARTS if old else PARTS[:3]):
        hash_slice = slice(index * HASH_CHARACTERS, (index + 1) * HASH_CHARACTERS)
        if (old[hash_slice] or ABSENT) != (new[hash_slice] or ABSENT):
            changed |= {name: body.get(name) for name in part}
    return changed


def short_hash(value: Any) -> str:
    return _digest(value, 6).hex()


def _part_hash(fields: Mapping[str, Any]) -> str:
    return b64encode(_digest(fields, 3), b"_+").decode() if fields else ABSENT


def _digest(value: Any, size: int) -> bytes:
    raw = msgspec.json.encode(value, order="deterministic")
    return blake2b(raw, digest_size=size).digest()
