"""Tests that old logs replay: tags, fields and their meanings are append-only.

Do not fix a failure here by regenerating the files. Add a command, or a field with a default.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from itertools import islice
from typing import get_args
from unittest.mock import patch

import msgspec
import pytest
from command_samples import BYTES, SAMPLES
from golden_logs import ALL_LOGS, GOLDEN, LOGS, entries_of, runs_of
from golden_states import Replay, read_states, without_defaults
from machine_replicas import dump, replay
from released_formats import current_lines, released_lines
from scripted_run import scripted_run
from snapshot_records import records

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base import snapshot_record_splitting
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_16, LEVEL_18, LEVEL_19, LEVEL_20
from cluster.machine.commands import Command
from cluster.machine.feature_level_support import FIELD_LEVELS
from cluster.machine.stored.jobs.rows import Attempt
from cluster.machine.stored.stable_encoding import encode_stable
from tests.machine_driver import reloaded, tell

EARLIER_BYTES = [
    (name, told)
    for level in (4, 8, 17)
    for name, told in json.loads((GOLDEN / f"commands-{level}.json").read_text()).items()
]


@pytest.mark.oracle
@pytest.mark.in_ci
@pytest.mark.parametrize("name", ALL_LOGS)
def test_a_golden_log_replays_to_the_same_digests_and_states(name: str) -> None:
    entries, ends = entries_of(name), json.loads((GOLDEN / f"{name}.json").read_text())
    for number, (end, checksums) in enumerate(zip(ends, read_states(name), strict=True)):
        run = Replay(islice(entries, end["entries"]))
        assert run.checksums() == checksums, f"run {number} {end.get('subject', '')}"
        assert f"{run.state.digest:08x}" == end["digest"]
        assert len(run.state.tables.jobs) == end["jobs"]
        assert len(run.state.tables.dead) == end["dead"]
    assert next(entries, None) is None


@pytest.mark.in_ci
@pytest.mark.parametrize("level", [LEVEL_18, LEVEL_20])
def test_a_state_of_an_old_level_is_raised_alike_from_its_log_and_from_its_snapshot(
    level: int,
) -> None:
    """A node may write a snapshot before the first leader has raised the level. Level 19 is
    missing, because it keeps the order of rate limiters that an older snapshot has lost."""
    for entries in runs_of("old-branches"):
        state = replay(entries)
        replicas = state, reloaded(state)
        for each in replicas:
            tell(each, c.RaiseLevel(level))
        assert dump(replicas[0]) == dump(replicas[1])


def test_the_checksums_name_the_table_that_differs() -> None:
    *_, entries = runs_of("v18")
    run = Replay(entries)
    before = run.checksums()
    next(iter(run.state.tables.functions.by_job.values())).restarts += 1
    assert {table for table, _ in run.checksums().items() ^ before.items()} == {"functions"}


def test_the_checksums_ignore_an_appended_field_until_it_is_set() -> None:
    old = msgspec.defstruct("Row", [("name", str)])
    new = msgspec.defstruct("Row", [("name", str), ("size", int, 0), ("tags", list, [])])
    assert without_defaults([old("a")]) == without_defaults([new("a")])
    assert without_defaults([old("a")]) != without_defaults([new("a", 1)])


REPLAY_WITHOUT_FILES = """
import json, sys
from golden_logs import GOLDEN, LOGS, entries_of
from cluster.machine.apply import apply
from cluster.machine.commands import decode_batch
from cluster.machine.state import State

runs = []
for name in LOGS:
    entries = entries_of(name)
    for end in json.loads((GOLDEN / f"{name}.json").read_text()):
        runs.append([next(entries) for _ in range(end["entries"])])

def report(event, arguments):
    if event in ("import", "open"):
        print(event, arguments[0])

sys.addaudithook(report)
for run in runs:
    state = State()
    for entry in run:
        apply(state, decode_batch(entry))
print("replayed")
"""


@pytest.mark.real
def test_a_new_process_applies_every_command_without_importing_or_opening_a_file() -> None:
    """Unlike the rule in `test_tidy`, this also sees what libraries and codecs load late."""
    paths = os.pathsep.join([str(GOLDEN.parent), str(GOLDEN.parents[2])])
    ended = subprocess.run(
        [sys.executable, "-c", REPLAY_WITHOUT_FILES],
        env={**os.environ, "PYTHONPATH": paths},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.stdout == "replayed\n", ended.stderr


@pytest.mark.in_ci
@pytest.mark.parametrize("name", LOGS)
def test_a_golden_snapshot_is_read(name: str) -> None:
    state = snapshot.load([(GOLDEN / f"{name}.snapshot").read_bytes()])
    end = json.loads((GOLDEN / f"{name}.json").read_text())[-1]
    assert f"{state.digest:08x}" == end["digest"]
    assert len(state.tables.jobs) == end["jobs"] > 0
    assert len(state.tables.dead) == end["dead"] > 0
    invariants.check_invariants(state)


def test_a_golden_snapshot_is_written_back_unchanged() -> None:
    """Only the header has got more fields."""
    written = (GOLDEN / "v11.snapshot").read_bytes()
    with (  # without unused new options
        patch.object(snapshot, "encode_with_values", encode_stable),
        patch.object(snapshot_record_splitting, "encode_with_values", encode_stable),
    ):
        assert records(dump(snapshot.load([written])))[1:] == records(written)[1:]


def test_the_golden_logs_contain_every_released_command() -> None:
    """The open level gets its log when it is closed, because its reducers may still change."""
    told = {
        type(command)
        for name in ALL_LOGS
        for entry in entries_of(name)
        for command in c.decode_batch(entry).commands
    }
    released = {each.name for each in released_lines()}
    assert told == {each for each in map(type, SAMPLES) if f"command {each.__name__}" in released}


def fields_set_in(value: object) -> Iterator[str]:
    """Yields `Struct.field` for each field, at any depth, that differs from its default. For a
    number or a text, also yields `Struct.field=value`."""
    if isinstance(value, msgspec.Struct):
        for field in msgspec.structs.fields(type(value)):
            has_factory = field.default_factory is not msgspec.NODEFAULT
            default = field.default_factory() if has_factory else field.default
            if (inner := getattr(value, field.name)) != default:
                yield f"{type(value).__name__}.{field.name}"
                if isinstance(inner, int | str):
                    yield f"{type(value).__name__}.{field.name}={inner}"
                yield from fields_set_in(inner)
    elif isinstance(value, dict):
        yield from fields_set_in([*value.values()])
    elif isinstance(value, list | tuple):
        yield from (f"{type(value).__name__}.{name}" for name in getattr(value, "_fields", ()))
        for inner in value:
            yield from fields_set_in(inner)


def test_the_scripted_run_sets_every_field_of_level_16() -> None:
    *_, entries = runs_of("v17")
    batches = [*map(c.decode_batch, entries)]
    rows = [record for _, record, _ in snapshot._sections([dump(replay(entries))])]
    fields = {each.name for each in released_lines() if each.level == LEVEL_16 and "." in each.name}
    assert fields
    assert fields - {*fields_set_in([batches, rows])} == set()


@pytest.fixture(scope="module")
def scripted_values() -> list[object]:
    """The commands of the scripted run, and the rows of its last state."""
    state, entries = scripted_run()
    rows = [record for _, record, _ in snapshot._sections([dump(state)])]
    return [*map(c.decode_batch, entries), *rows]


def fields_of_level(level: int) -> set[str]:
    names = (each.name for each in current_lines() if each.level == level)
    return {name for name in names if "." in name and "=" not in name}


def test_the_scripted_run_sets_every_field_of_level_18(scripted_values: list[object]) -> None:
    unset = fields_of_level(LEVEL_18) - {*fields_set_in(scripted_values)}
    # Only a function with more than 1,000 streamed calls sets this field.
    assert unset == {"StreamingCaller.first_number"}


def test_the_scripted_run_sets_every_field_of_level_19(scripted_values: list[object]) -> None:
    declared = {name for name, level in FIELD_LEVELS.items() if level == LEVEL_19}
    expected = fields_of_level(LEVEL_19) | declared
    assert expected - {*fields_set_in(scripted_values)} == set()


def test_the_scripted_run_replays_to_its_snapshot() -> None:
    *_, entries = runs_of("v17")
    expected = snapshot.load([(GOLDEN / "v17.snapshot").read_bytes()])
    assert dump(replay(entries)) == dump(expected)


def test_every_command_has_a_sample() -> None:
    assert {type(command) for command in SAMPLES} == set(get_args(Command))


@pytest.mark.parametrize("command", SAMPLES, ids=lambda command: type(command).__name__)
def test_a_commands_encoding_is_unchanged(command: Command) -> None:
    encoded = msgspec.msgpack.encode(command)
    assert encode_stable(command).hex() == BYTES[type(command).__name__]
    assert msgspec.msgpack.decode(encoded, type=Command) == command


def is_kept(told: object, now: object) -> bool:
    """Returns whether every old value is still at its position. New fields may be appended."""
    if isinstance(told, list) and isinstance(now, list):
        return len(told) <= len(now) and all(map(is_kept, told, now))
    if isinstance(told, dict) and isinstance(now, dict):
        return told.keys() == now.keys() and all(is_kept(told[key], now[key]) for key in told)
    return told == now


@pytest.mark.parametrize(("name", "told"), EARLIER_BYTES)
def test_a_command_of_an_earlier_release_is_still_read(name: str, told: str) -> None:
    written = bytes.fromhex(told)
    command = msgspec.msgpack.decode(written, type=Command)
    assert type(command).__name__ == name
    now = msgspec.msgpack.decode(msgspec.msgpack.encode(command))
    assert is_kept(msgspec.msgpack.decode(written), now)


def test_the_encoding_of_attempts_and_batches_is_unchanged() -> None:
    attempt = Attempt(1, 2, 3, 4, "failed", "E", "m", "l")
    assert msgspec.to_builtins(attempt) == [1, 2, 3, 4, "failed", "E", "m", "l"]
    batch = c.encode_batch(c.Batch(7, 8, [c.DrainWorker(1)]))
    assert msgspec.msgpack.decode(batch) == [7, 8, [[16, 1]]]


@pytest.mark.parametrize("name", BYTES)
def test_fields_of_a_newer_release_are_ignored(name: str) -> None:
    current = msgspec.msgpack.decode(bytes.fromhex(BYTES[name]), type=Command)
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(current))
    newer = msgspec.msgpack.encode([1, 2, [[*fields, "new", [1, [2]]]], 0, "new"])
    (command,) = c.decode_batch(newer).commands
    assert encode_stable(command).hex() == BYTES[name]


def test_refusals_keep_their_numbers() -> None:
    """The numbers appear in results, and the digest covers them."""
    assert [(r.value, r.name) for r in Rejected] == [
        (1, "STALE_EPOCH"), (2, "INTERNAL"), (3, "UNKNOWN_JOB"), (4, "STALE_ATTEMPT"),
        (5, "NOT_READY"), (6, "FINISHED"), (7, "NOT_DEAD"), (8, "CONFLICT"), (9, "KEY_MISMATCH"),
        (10, "UNKNOWN_SCHEDULE"), (11, "STALE_FIRE"), (12, "PAUSED"), (13, "UNKNOWN_WORKER"),
        (14, "UNDECODABLE"), (15, "STALE_VERSION"), (16, "IN_USE"), (17, "UNKNOWN_CALENDAR"),
        (18, "UNKNOWN_BACKFILL"), (19, "ENDED"), (20, "FULL"),
        (65, "UNKNOWN_KEY"), (66, "LAST_ADMIN"), (67, "UNDONE"),
        (68, "UNKNOWN_SECRET"), (69, "UNKNOWN_SIGN_ON"), (70, "UNKNOWN"), (71, "TOO_MANY"),
        (72, "TOO_LARGE"), (73, "AFTER_REFUSED"), (75, "JOB_OVER"), (76, "CALLED"),
        (84, "BACKLOG_FULL"), (85, "BACKLOGS_FULL"), (86, "EVENTS_LOST"),
        (90, "TENANT_DELETED"), (91, "ERASED"),
        (98, "MAILBOX_CLOSED"), (99, "MAILBOX_FULL"), (100, "MAILBOXES_FULL"),
        (101, "TOO_MANY_STATES"),
        (102, "STEPS_FOLLOWED"), (103, "CALLS_STOPPING"), (104, "MUST_FINISH"),
        (105, "LACKS_TYPES"), (110, "LOCK_CYCLE"),
        (120, "SUPERSEDED"), (121, "PAST_UNFINISHED"),
        (122, "OLD_INPUTS"),
    ]  # fmt: skip
