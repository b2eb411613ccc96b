"""Tests that every command and field has a feature level, and is refused below that level."""

from __future__ import annotations

import json
import typing
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest
from machine_replicas import book, dump

from cluster.machine import commands as c
from cluster.machine import feature_level_support, snapshot
from cluster.machine.apply import apply
from cluster.machine.command_results import DONE, AssignedIds, Rejected
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    COMMAND_LEVELS,
    HIGHEST_LEVEL,
    LEVEL_4,
    LevelSupport,
)
from cluster.machine.limits.table import LimitSubject
from cluster.machine.shared_value_types import JobSpec, WorkerSpec
from cluster.machine.state import State

# The fields of every struct that the oldest supported release wrote into its log.
FIRST_FIELDS: dict[str, list[str]] = json.loads(
    (Path(__file__).parent / "golden" / "fields-4.json").read_text()
)


def structs_of(kind: Any, found: dict[str, type[msgspec.Struct]]) -> dict[str, Any]:
    """Every struct that a value of this type may hold, by name."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        if kind.__name__ not in found:
            found[kind.__name__] = kind
            for inner in typing.get_type_hints(kind).values():
                structs_of(inner, found)
    else:
        for inner in get_args(kind):
            structs_of(inner, found)
    return found


def test_no_command_is_added_to_a_released_level() -> None:
    """A new command gets the next level, from its resource type or from that type's `later`."""
    assert set(COMMAND_LEVELS) == set(get_args(c.Command))
    assert [*sorted(feature_level_support.LEVELS)] == [*range(BASE_LEVEL, HIGHEST_LEVEL + 1)]
    known = json.loads((Path(__file__).parent / "golden" / "levels-9.json").read_text())
    assert {
        kind.__name__: at
        for kind, at in COMMAND_LEVELS.items()
        if at <= feature_level_support.LEVEL_9
    } == known


def test_every_field_has_a_level() -> None:
    """A field that was appended to an existing struct must be in FIELD_LEVELS. A field of a new
    struct has the level of the command that holds it, unless it is listed too."""
    structs = structs_of(c.Command, {})
    known = {f"{name}.{field}" for name in structs for field in structs[name].__struct_fields__}
    first = {f"{name}.{field}" for name, fields in FIRST_FIELDS.items() for field in fields}
    later = {field for field in known - first if field.partition(".")[0] in FIRST_FIELDS}
    assert later <= set(feature_level_support.FIELD_LEVELS) <= known - first


def test_every_command_of_the_first_release_is_known_at_its_level() -> None:
    assert {
        command.__name__ for command, level in COMMAND_LEVELS.items() if level <= LEVEL_4
    } == set(json.loads((Path(__file__).parent / "golden" / "commands-4.json").read_text()))


def test_the_level_never_goes_back() -> None:
    state = State()
    assert state.level == BASE_LEVEL
    for level, expected in ((HIGHEST_LEVEL, HIGHEST_LEVEL), (BASE_LEVEL, HIGHEST_LEVEL)):
        results, _ = book(state, c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(level)])))
        assert (results, state.level) == ([DONE], expected)


def test_replicas_of_different_levels_have_different_digests() -> None:
    one, other = State(), State()
    book(one, c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(HIGHEST_LEVEL)])))
    book(other, c.encode_batch(c.Batch(1, 1, [c.RaiseLevel(BASE_LEVEL)])))
    assert one.digest != other.digest


def test_a_command_above_the_level_is_refused_as_by_a_release_that_cannot_read_it() -> None:
    newer = c.Batch(1, 1, [
        c.RegisterWorker(WorkerSpec("w", 1, ("q",), ("work",))),
        c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"1"])]),
        c.AssignNew(1, 1), c.PurgeDead([]), c.RaiseLevel(COMMAND_LEVELS[c.AssignNew]),
        c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"2"])]),
        c.AssignNew(1, 1),
    ])  # fmt: skip
    results, _ = book(State(), c.encode_batch(newer))
    assert results[2] is Rejected.UNDECODABLE
    assert results[6] == AssignedIds([2])
    # Until the level is raised, a release that cannot read the command reaches the same state.
    unknown: Any = c.Unreadable("tag 27")
    mine, theirs = State(), State()
    apply(mine, c.Batch(1, 1, list(newer.commands[:4])))
    apply(theirs, c.Batch(1, 1, [*newer.commands[:2], unknown, newer.commands[3]]))
    assert mine.digest == theirs.digest != State().digest


def test_a_snapshot_keeps_the_level_and_one_of_a_higher_level_is_refused() -> None:
    state = State()
    state.level = HIGHEST_LEVEL
    assert snapshot.load([dump(state)]).level == HIGHEST_LEVEL
    with pytest.raises(ValueError, match="this release knows levels up to 2"):
        snapshot.load([dump(state)], highest_level=BASE_LEVEL)
    state.level += 1
    with pytest.raises(ValueError, match="never goes back"):
        snapshot.load([dump(state)])


def test_level_support_round_trips_through_member_metadata() -> None:
    support = LevelSupport(5, 2, held=4, born=5)
    assert LevelSupport.read(support.meta()) == support
    assert LevelSupport.read({"levels": "5 2 4 5 9"}) == support  # A later release may add fields.
    assert (
        support.highest_allowed,
        LevelSupport(3).highest_allowed,
        LevelSupport(3, held=9).highest_allowed,
    ) == (4, 3, 3)
    for meta in ({}, {"levels": ""}, {"levels": "5"}, {"levels": "a b c d"}):
        assert LevelSupport.read(meta) is None


def test_a_new_cluster_of_this_level_and_one_from_a_snapshot_hold_the_same_limits() -> None:
    """A state gets its level when it is created, from a command, or from a snapshot."""
    state = State()
    state.level = HIGHEST_LEVEL
    for limit in (c.SetLimit("key", "api", "", 1), c.SetLimit("key", "api", "x", weight=2)):
        book(state, c.encode_batch(c.Batch(1, 1, [limit])))
    subject = LimitSubject("key", "api", "x")
    for each in (state, snapshot.load([dump(state)])):
        found = each.tables.limits.of_key(subject)
        assert found is not None and (found.concurrency, found.weight) == (1, 2)


def test_a_table_counts_in_the_digest_from_its_own_level_on() -> None:
    """Releases with different tables have equal digests until the feature level is raised."""
    state = State()
    counts = state.tables.digest_row_counts(HIGHEST_LEVEL)
    later = state.tables.calendars
    state.tables.by_level.append((HIGHEST_LEVEL + 1, later))
    assert state.tables.digest_row_counts(HIGHEST_LEVEL) == counts
    assert state.tables.digest_row_counts(HIGHEST_LEVEL + 1) == [*counts, len(later)]
