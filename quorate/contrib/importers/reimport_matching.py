"""Matches the entries of a file that is imported again with the schedules stored from it.

A crontab line has no name, so it is matched by content: first by the whole line, then by its
command, by its comment, and by its time if the command is similar. If that is ambiguous, the line
becomes a new schedule and the old one is paused, so that the two never both run.
"""

from __future__ import annotations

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
from .import_plan import ABOUT, OFF, Planned

if TYPE_CHECKING:
    from ...wire.schedules import ScheduleView

SOURCE = "imported-from:"
LEFT = "it left"  # starts the stored note of a schedule that an import has paused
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
_KNOWN = frozenset(name for part in PARTS for name in part)


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """The action that an import takes for one schedule.

    `before` is the stored schedule with this id, and `changes` are the fields that have changed in
    the source since the last import.
    """

    does: Literal["create", "change", "keep", "pause"]
    id: str
    planned: Planned | None = None
    body: Mapping[str, Any] = {}
    before: ScheduleView | None = None
    changes: Mapping[str, Any] = {}

    @property
    def resumes(self) -> bool:
        """Whether an import paused the schedule, and the source has now enabled it again."""
        if self.does == "pause" or self.before is None or self.body.get("paused"):
            return False
        return self.before.paused and (self.before.note or "").startswith((LEFT, OFF))

    @property
    def runs_on(self) -> bool:
        """Whether the schedule keeps running although the source has disabled its entry since the
        last import. Disabling the old entry is the usual last step of a migration.
        """
        is_off = self.does == "change" and bool(self.changes.get("paused"))
        return is_off and self.before is not None and not self.before.paused


def has_left(view: ScheduleView) -> bool:
    return view.paused and (view.note or "").startswith(LEFT)


def was_reported_removed(step: Step) -> bool:
    """Returns whether an earlier import has already reported that the entry was removed."""
    return step.does == "pause" and step.before is not None and has_left(step.before)


def source_tag(source: str) -> str:
    """Returns the tag of every schedule that was imported from this source."""
    tag = SOURCE + " ".join(source.split())
    if len(tag) <= LABEL_CHARACTERS_MAX:
        return tag
    end = tag[len(SOURCE) + 13 - LABEL_CHARACTERS_MAX :]
    return f"{SOURCE}{short_hash(tag)}…{end.strip()}"


def steps(
    planned: Sequence[Planned],
    source: str,
    stored: Sequence[ScheduleView],
    unread: Iterable[str] = (),
) -> list[Step]:
    """Returns the steps for one source. `stored` are all existing schedules. `unread` are the names
    of refused entries, which are still in the source and must not be treated as removed."""
    tag = source_tag(source)
    own = [view for view in stored if tag in view.tags]
    contents = [content(each) for each in planned]
    found = _matched(planned, contents, own)
    _match_lines(planned, found, [v for v in stored if _is_stray(v)], _job, may_repeat=True)
    taken = {view.schedule_id for view in stored}
    result = []
    for at, (each, now) in enumerate(zip(planned, contents, strict=True)):
        body = {**each.body, "tags": [*(each.body.get("tags") or ()), tag, now]}
        if before := found.get(at):
            step = Step(
                does="keep" if now in before.tags else "change", id=before.schedule_id,
                planned=each, body=body, before=before, changes=_changes(before, now, body),
            )  # fmt: skip
        else:
            step = Step(does="create", id=_new_id(each, source, taken), planned=each, body=body)
            taken.add(step.id)
        result.append(step)
    there = {step.id for step in result}
    names = {name_tag(name) for name in unread}
    left = [
        view
        for view in own
        if view.schedule_id not in there and names.isdisjoint(map(name_part, view.tags))
    ]
    return [*result, *(Step(does="pause", id=view.schedule_id, before=view) for view in left)]


def elsewhere(
    planned: Sequence[Planned], source: str, stored: Iterable[ScheduleView]
) -> list[tuple[str, str]]:
    """Finds the schedules that seem to come from the same file under another source name.

    Returns pairs of schedule id and source name. Importing the file again would run these schedules
    twice.
    """
    tag, contents = source_tag(source), [content(each) for each in planned]
    places = {_where(each.body) for each in planned}
    lines = {(_where(each.body), _line(each.body)) for each in planned if not each.name}
    equal, moved = [], []
    for view in stored:
        other = next((tag for tag in view.tags if tag.startswith(SOURCE)), tag)
        if view.paused or other == tag:
            continue
        body = _fields(view)
        if (_where(body), _line(body)) in lines or not set(contents).isdisjoint(view.tags):
            equal.append(view)
        elif _path(other) == _path(tag) != "" and _where(body) in places:
            moved.append(view)  # A container or CI runner has a new host name each time.
    found = [*equal, *_matched(planned, contents, moved).values()]
    return [
        (view.schedule_id, other.removeprefix(SOURCE))
        for view in found
        for other in view.tags
        if other.startswith(SOURCE)
    ]


def _path(tag: str) -> str:
    """Returns the file path in a source tag, without the host. The result is empty for a source
    named by --source."""
    _, _, path = tag.removeprefix(SOURCE).partition(":")
    return path if path.startswith("/") and not path.startswith("//") else ""


def _where(body: Mapping[str, Any]) -> str:
    """Returns a hash of the queue and labels that select the workers."""
    return short_hash([body.get("queue") or "default", body.get("requires") or {}])


def _changes(before: ScheduleView, now: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the changed fields. Tags that were added by hand are kept."""
    old = next((tag for tag in before.tags if tag.startswith(CONTENT)), "")
    given = [tag for tag in before.tags if not tag.startswith((ABOUT, SOURCE, CONTENT))]
    tags = list(dict.fromkeys([*given, *body["tags"]]))
    return {**changes(old, now, body), "tags": tags}


def _is_stray(view: ScheduleView) -> bool:
    """Returns whether an active schedule has no source tag, perhaps because its tags were
    replaced."""
    return not view.paused and not any(tag.startswith(SOURCE) for tag in view.tags)


def _matched(
    planned: Sequence[Planned], contents: Sequence[str], own: Sequence[ScheduleView]
) -> dict[int, ScheduleView]:
    """Returns the matching stored schedule for each index of `planned` that has one."""
    found: dict[int, ScheduleView] = {}
    pools = [v for v in own if not has_left(v)], [v for v in own if has_left(v)]
    for pool in pools:  # Active schedules are matched before those that an import has paused.
        _match_equal(contents, found, pool)
    for pool in pools:
        _match_names(planned, contents, found, pool)
        _match_lines(planned, found, pool, _line, may_repeat=True)
        _match_lines(planned, found, pool, _work)
        _match_lines(planned, found, pool, _about)
        _match_lines(planned, found, pool, _when, _are_similar)
    return found


def _unmatched(
    found: Mapping[int, ScheduleView], pool: Iterable[ScheduleView]
) -> list[ScheduleView]:
    taken = {view.schedule_id for view in found.values()}
    return [view for view in pool if view.schedule_id not in taken]


def _match_equal(
    contents: Sequence[str], found: dict[int, ScheduleView], pool: Sequence[ScheduleView]
) -> None:
    """Matches each unmatched entry with a schedule that has the same fingerprint, and adds the
    match to `found`. Identical lines each get their own schedule, in any order.
    """
    by_tag: dict[str, list[ScheduleView]] = {}
    for view in pool:
        for tag in view.tags:
            by_tag.setdefault(tag, []).append(view)
    for at, tag in enumerate(contents):
        if at not in found and (same := by_tag.get(tag)):
            found[at] = same.pop()


def _match_names(
    planned: Sequence[Planned],
    contents: Sequence[str],
    found: dict[int, ScheduleView],
    pool: Sequence[ScheduleView],
) -> None:
    by_name = {
        name_part(tag): view
        for view in _unmatched(found, pool)
        for tag in view.tags
        if tag.startswith(CONTENT)
    }
    for at, each in enumerate(planned):
        is_open = each.name and at not in found
        if is_open and (view := by_name.pop(name_part(contents[at]), None)):
            found[at] = view


def _match_lines(
    planned: Sequence[Planned],
    found: dict[int, ScheduleView],
    pool: Sequence[ScheduleView],
    key: Key,
    accepts: Callable[[Mapping[str, Any], Mapping[str, Any]], bool] = lambda one, other: True,
    *,
    may_repeat: bool = False,
) -> None:
    """Matches crontab lines with schedules by `key`, and adds the matches to `found`.

    A key must belong to exactly one line and one schedule. With `may_repeat`, several lines and
    schedules with the same key are matched in order.
    """
    lines: dict[Any, list[int]] = {}
    for at, each in enumerate(planned):
        if at not in found and not each.name:
            lines.setdefault(key(each.body), []).append(at)
    if not lines:
        return
    views: dict[Any, list[ScheduleView]] = {}
    for view in _unmatched(found, pool):
        views.setdefault(key(_fields(view)), []).append(view)
    for value, places in lines.items():
        same = views.get(value, [])
        if value is None or not (may_repeat or len(places) == len(same) == 1):
            continue
        for at, view in zip(places, same, strict=False):
            if accepts(planned[at].body, _fields(view)):
                found[at] = view


def _fields(view: ScheduleView) -> dict[str, Any]:
    return {name: getattr(view, name) for name in _COMPARED}


_COMPARED = (
    *("name", "payload", "tags", "schedule", "every_seconds", "timezone", "queue", "requires"),
)


def _line(body: Mapping[str, Any]) -> Any:
    """Returns the time and command of a crontab line, without the variables above it."""
    return (_when(body), _command(body)) if body.get("name") == "command" else None


def _job(body: Mapping[str, Any]) -> Any:
    """Returns the time, payload and workers of a crontab line."""
    if body.get("name") != "command":
        return None
    return short_hash([_when(body), body.get("payload"), _where(body)])


def _work(body: Mapping[str, Any]) -> str:
    return short_hash([body.get("name"), body.get("payload")])


def _about(body: Mapping[str, Any]) -> str | None:
    return next((tag for tag in body.get("tags") or () if tag.startswith(ABOUT)), None)


def _when(body: Mapping[str, Any]) -> tuple[Any, ...]:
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


def _new_id(each: Planned, source: str, taken: set[str]) -> str:
    """Returns the entry's name if that is a free id, and otherwise a readable prefix and a hash. A
    name with a dot is not used, because the part before the dot would be read as a tenant."""
    is_good = "." not in each.name and re.match(SCHEDULE_ID, each.name)
    if is_good and each.name not in taken:
        return each.name
    label = each.name or (_about(each.body) or "").removeprefix(ABOUT) or _program(each.body)
    plain = normalize("NFKD", label).encode("ascii", "ignore").decode().lower()
    words = re.sub(r"[^a-z0-9]+", "-", plain)[:NAME_CHARACTERS_MAX].strip("-") or "line"
    for number in range(len(taken) + 1):
        schedule_id = f"{words}-{short_hash([source, each.name, each.body, number])[:6]}"
        if schedule_id not in taken:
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


def content(each: Planned) -> str:
    """Returns an imported entry's fingerprint, which is stored as a tag of its schedule.

    The next import compares fingerprints to see what changed in the source, and updates only those
    parts. Changes that were made by hand in the meantime, such as a calendar or more retries, are
    kept.
    """
    assert each.body.keys() <= _KNOWN, each.body.keys() - _KNOWN
    hashes = "".join(_of_part({n: each.body[n] for n in part if n in each.body}) for part in PARTS)
    return f"{name_tag(each.name)}-{hashes.rstrip('.')}"


def name_tag(name: str) -> str:
    """Returns the prefix of the fingerprint tag of an entry with this name."""
    return f"{CONTENT}{short_hash(name)[:8]}"


def name_part(tag: str) -> str:
    return tag.rpartition("-")[0]


def changes(before: str, after: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields that differ between two fingerprints, with their values in `body`, or None
    if they were removed. Without an old fingerprint, only timing, task and payload are updated."""
    old, new = (tag.rpartition("-")[2] for tag in (before, after))
    found: dict[str, Any] = {}
    for at, part in enumerate(PARTS if old else PARTS[:3]):
        here = slice(at * HASH_CHARACTERS, (at + 1) * HASH_CHARACTERS)
        if (old[here] or ABSENT) != (new[here] or ABSENT):
            found |= {name: body.get(name) for name in part}
    return found


def short_hash(value: Any) -> str:
    return _digest(value, 6).hex()


def _of_part(fields: Mapping[str, Any]) -> str:
    return b64encode(_digest(fields, 3), b"_+").decode() if fields else ABSENT


def _digest(value: Any, size: int) -> bytes:
    raw = msgspec.json.encode(value, order="deterministic")
    return blake2b(raw, digest_size=size).digest()
