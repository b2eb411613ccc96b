"""Tests that every command and field has a feature level, and is refused below that level."""

import re
import types
from typing import Any, Literal, get_args

import msgspec
import pytest
import released_formats
from machine_replicas import book, dump
from released_formats import changes_to_released_levels, current_lines, released_lines

from cluster.machine import commands as c
from cluster.machine import feature_level_support, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import DONE, AssignedIds, Rejected
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.named_resources import Put
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    COMMAND_LEVELS,
    FIELD_LEVELS,
    HIGHEST_LEVEL,
    LEVEL_6,
    LevelSupport,
    highest_level_needed,
    level_needed,
)
from cluster.machine.state import State
from cluster.machine.stored.imports.commands import ImportLost, Origin, StoredJob
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, encode_dead_letters
from cluster.machine.stored.jobs.rows import (
    ON_CONFLICT_CANCEL_PREVIOUS,
    ON_CONFLICT_REPLACE,
    JobSpec,
)
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.locks.tables.lock_holders import LockHolder
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import tell


def test_released_levels_are_frozen() -> None:
    if changes := changes_to_released_levels():
        pytest.fail(changes, pytrace=False)


def test_every_declared_level_is_valid() -> None:
    assert set(COMMAND_LEVELS) == set(get_args(c.Command))
    assert sorted(feature_level_support.LEVELS) == [*range(BASE_LEVEL, HIGHEST_LEVEL + 1)]
    lines = current_lines()
    # The type of an integer field does not list its values.
    declared = {re.sub(r"=\d+$", "", name) for name in FIELD_LEVELS}
    assert declared <= {line.name for line in lines}, "`later` names an unknown field"
    released = max(line.level for line in released_lines())
    assert released + 1 >= HIGHEST_LEVEL, "a release adds at most one level"
    old_structs = {line.name for line in lines if line.level <= released}
    for line in lines:
        owner, _, field = line.name.partition(".")
        if line.level > released and owner in old_structs and field and "=" not in field:
            assert " = " in line.definition, f"the new field {line.name} needs a default"


def with_row(monkeypatch: pytest.MonkeyPatch, *fields: Any) -> type[Any]:
    """Returns a command of level 6 whose row has these fields, and describes no other command."""
    row = msgspec.defstruct("Colour", fields, array_like=True)
    command = types.new_class("Paint", (Put[row],), {"tag": 999})  # type: ignore[valid-type]
    monkeypatch.setattr(released_formats, "COMMAND_LEVELS", {command: LEVEL_6})
    monkeypatch.setitem(COMMAND_LEVELS, command, LEVEL_6)
    return command


NAME = ("name", Literal["red", "blue"])


@pytest.fixture
def released_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "RECORD_TYPES", {})
    with_row(monkeypatch, NAME)
    released = {line for line in current_lines() if line.level < HIGHEST_LEVEL}
    monkeypatch.setattr(released_formats, "released_lines", lambda: released)


@pytest.mark.usefixtures("released_row")
@pytest.mark.parametrize(
    ("fields", "declared", "new_row"),
    [
        ([NAME, ("shade", int, 0)], "Colour.shade", ["red", 1]),
        ([("name", Literal["red", "blue", "green"])], "Colour.name=green", ["green"]),
    ],
)
def test_an_addition_to_a_nested_row_needs_the_open_level(
    monkeypatch: pytest.MonkeyPatch, fields: list[Any], declared: str, new_row: list[Any]
) -> None:
    command = with_row(monkeypatch, *fields)
    assert f"added:   6 {declared.partition('=')[0]}: " in changes_to_released_levels()
    monkeypatch.setitem(FIELD_LEVELS, declared, HIGHEST_LEVEL - 1)
    assert f"the level {HIGHEST_LEVEL}, in `later`" in changes_to_released_levels()
    monkeypatch.setitem(FIELD_LEVELS, declared, HIGHEST_LEVEL)
    assert changes_to_released_levels() == ""
    assert highest_level_needed(command) == HIGHEST_LEVEL
    for row, level in ((["red"], LEVEL_6), (new_row, HIGHEST_LEVEL)):
        assert level_needed(msgspec.convert([999, row], command)) == level


@pytest.mark.usefixtures("released_row")
@pytest.mark.parametrize("fields", [[("shade", int), NAME], [("name", str)], [(*NAME, "red")], []])
def test_a_released_field_keeps_its_position_type_and_default(
    monkeypatch: pytest.MonkeyPatch, fields: list[Any]
) -> None:
    with_row(monkeypatch, *fields)
    monkeypatch.setitem(FIELD_LEVELS, "Colour.shade", HIGHEST_LEVEL)
    assert "removed: 6 Colour.name: " in changes_to_released_levels()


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


def test_the_digest_counts_the_functions_that_retain_locks() -> None:
    tables = State().tables
    counts = tables.digest_row_counts(HIGHEST_LEVEL)
    tables.lock_holders.put(LockHolder(1, ()))
    assert tables.digest_row_counts(HIGHEST_LEVEL) != counts


def test_a_table_counts_in_the_digest_from_its_own_level_on() -> None:
    """Releases with different tables have equal digests until the feature level is raised."""
    state = State()
    counts = state.tables.digest_row_counts(HIGHEST_LEVEL)
    later = state.tables.calendars
    state.tables.by_level.append((HIGHEST_LEVEL + 1, later))
    assert state.tables.digest_row_counts(HIGHEST_LEVEL) == counts
    assert state.tables.digest_row_counts(HIGHEST_LEVEL + 1) == [*counts, len(later)]


def test_an_imported_job_that_cancels_previous_jobs_needs_level_19() -> None:
    """Release 0.8.0 would decode the policy, and import the job as one that replaces nothing."""
    state = State()
    tell(state, c.SubmitJobs([c.JobGroup(JobSpec("work"), [b"1"])]))
    columns = encode_dead_letters([DeadJob(state.tables.jobs[1], 0, "", "", "")])
    for policy in (ON_CONFLICT_REPLACE, ON_CONFLICT_CANCEL_PREVIOUS):
        item = StoredJob(Origin(1, "default"), columns, on_conflict=policy)
        needs_19 = level_needed(ImportLost([item], 1, 2, 3)) == LEVEL_19
        assert needs_19 == (policy == ON_CONFLICT_CANCEL_PREVIOUS)
