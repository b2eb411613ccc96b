"""Describes an operator's action in words, such as `concurrency of queue mail from 50 to 5`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from cluster.backup.log_archive import utc
from cluster.machine.limits.table import Rate, rate_text

from .extract_operator_actions import CAME, OperatorAction, none_if_empty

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
