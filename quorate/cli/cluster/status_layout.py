"""Shows the status of a cluster on one screen: its health, its members, and a node's storage."""

from argparse import Namespace
from collections import Counter
from collections.abc import Mapping
from typing import Any

from ..output import format_count, print_heading, print_item, print_lines, print_records
from ..value_formats import format_size

KINDS_SHOWN = 3

type View = Mapping[str, Any]


def print_status(view: View, args: Namespace) -> None:
    """Prints the answer of `GET /v1/cluster`."""
    members = view["members"]
    connected = sum(bool(each["connected"]) for each in members)
    leader = f"the leader is {view['leader_id']}" if view["leader_id"] else "there is no leader"
    facts = f": {connected} of {format_count(len(members), 'member')} connected; {leader}"
    health = _health(view, is_complete=connected == len(members))
    print_lines([(health, health), facts])
    for warning in view["warnings"]:
        print_lines([("warning: ", "yellow"), warning])
    if health != "healthy":
        print_lines("To see what to do: `quorate problems`")
    print_heading("Members")
    print_records([_member_row(each) for each in members])
    print_heading(f"Node {view['node_id']}")
    print_item(args, _node_fields(view))
    if storage := view.get("storage"):
        print_lines("")
        print_records([_storage_row(name, space) for name, space in storage.items()])
        print_item(args, {f"{name} holds": _largest_kinds(each) for name, each in storage.items()})
    print_lines("", [("Add --json for all counters.", "dim")])


def _health(view: View, *, is_complete: bool) -> str:
    if not (view["has_quorum"] and view["leader_id"]):
        return "unavailable"
    return "healthy" if is_complete and view["ready"] and not view["warnings"] else "degraded"


def _member_row(member: View) -> View:
    notes = [*(member.get("failing_checks") or ())]
    if member["standing"] != "voter":
        notes.append(member["standing"])
    if member.get("disk_full"):
        notes.append("disk full")
    if member.get("is_other_cluster"):
        notes.append("of another cluster")
    return {
        "id": member["id"],
        "role": member["role"],
        "status": "ok" if member["connected"] else "down",
        **{name: member.get(name) for name in ("region", "lag_seconds", "version", "python")},
        "note": notes or None,
    }


def _node_fields(view: View) -> View:
    level = view.get("feature_level") or {}
    feature_level = str(level.get("level", ""))
    if level.get("known") != level.get("level"):
        feature_level += f" (this release supports {level['known']})"
    position = f"term {view['term']}, applied index {view['applied_index']}"
    return {
        "log": f"{position}, digest {view['digest']}",
        "feature_level": feature_level,
        "access": view.get("access"),
        "regions": view.get("regions"),
    }


def _storage_row(name: str, space: View) -> View:
    return {
        "storage": name,
        **{each: space[each] for each in ("used_bytes", "reserved_bytes", "limit_bytes")},
        "fill": None if space["fill_ratio"] is None else f"{space['fill_ratio']:.0%}",
        "full_in_seconds": space["full_in_seconds"],
    }


def _largest_kinds(space: View) -> str:
    largest = Counter[str](space["kinds"]).most_common(KINDS_SHOWN)
    return ", ".join(f"{kind} {format_size(size)}" for kind, size in largest if size)
