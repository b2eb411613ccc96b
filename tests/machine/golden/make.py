"""Writes a golden log (`v13.bin`, length-prefixed entries), its expected digests (`v13.json`) and
final states (`v13.states`), and a snapshot of its last state. It also adds the encodings of new
commands to `commands.json`.

Run it once for each release that adds commands, with the next number. Never regenerate a golden
log, because old journals do not change either. `level-4` was written by simulated clusters of the
oldest supported release, which start at the base level and are then raised. `level-8` was written
by the release of that level, at each level from 5 on at which operators could hold a cluster.
Release 0.7.0 wrote the final states of all logs up to `v18`. `v19` is the log of level 18,
and `v20` that of level 19.

`old-branches` has short runs that end differently if a reducer loses one of its old branches.
`subject` names those reducers. The runs come from tests, scripts and random moves on release 0.7.0.
Each was held at an old level, without the commands and fields of later levels, and then shortened.
That release replayed them and wrote the expected results.

    PYTHONPATH=.:tests/machine python tests/machine/golden/make.py v13 0
"""

import json
import random
import struct
import sys
from collections.abc import Iterable
from pathlib import Path

from command_samples import BYTES, SAMPLES
from golden_logs import LOGS, entries_of
from golden_states import write_states
from machine_application_moves import application
from machine_failover import lose_and_import
from machine_moves import KINDS, _alert, _cells, pass_time
from machine_replicas import Script, dump, live
from machine_values import NUMBER_MAX, Move
from scripted_run import scripted_run

from cluster.machine import commands as c
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Registered, Result, Settled, Submitted
from cluster.machine.reducers.workflows import advancing as items
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.workers.rows import WorkerSpec

HERE = Path(__file__).parent
LIVES = 40
BATCHES = 40
SEEDS_MAX = 2_000
RAISE = Move(KINDS.index(pass_time), NUMBER_MAX, 0, 0, 0)  # to the highest level
BEGIN = Move(KINDS.index(pass_time), NUMBER_MAX - 1, 5, 5, 0)


def script(seed: int) -> Script:
    rng = random.Random(seed)

    def move() -> Move:
        # Incidents, splits and deploys need several moves in a row, so some scripts have many.
        favourite = {0: _alert, 5: _cells, 7: application}.get(seed % 10)
        is_favoured = favourite is not None and rng.random() < 0.7
        kind = KINDS.index(favourite) if is_favoured else rng.randrange(len(KINDS))
        return Move(kind, *(rng.randint(0, NUMBER_MAX) for _ in range(4)))

    batches = [
        (rng.randint(0, NUMBER_MAX), [move() for _ in range(rng.randint(0, 5))])
        for _ in range(BATCHES)
    ]
    batches[0][1][:0] = [RAISE, BEGIN]
    return batches


def start_late(state: State) -> list[bytes]:
    """Returns entries that exercise a rate limit of five starts in ten seconds. The second start is
    late, so the third may follow sooner, but not the fourth. Random moves rarely get there."""
    log = []

    def tell(after_ms: int, command: c.Command) -> Result:
        now_ms = state.now_ms + after_ms
        log.append(c.encode_batch(c.Batch(state.epoch, now_ms, [command], state.setbacks)))
        (result,), _ = apply(state, c.decode_batch(log[-1]))
        return result

    tell(0, c.SetLimit("queue", "few", rate=rate_of(5, 10_000, 0)))
    worker = tell(0, c.RegisterWorker(WorkerSpec("late", 9, ("few",), ("few",), {})))
    jobs = tell(0, c.SubmitJobs([c.JobGroup(JobSpec("few", "few"), [b"1"] * 9)]))
    assert isinstance(worker, Registered) and isinstance(jobs, Submitted)
    for number, after_ms in enumerate((0, 2_900, 1_100, 1_900)):
        job_id = jobs.first + number
        begun = tell(after_ms, c.AssignJobs(worker.worker_id, [job_id]))
        assert begun == Settled([job_id] if number == 3 else [])
    (owed,) = (row for row in state.tables.starts.rows() if row.name == "few")
    assert owed.early_ns and len(owed.recent) == 3
    return log


def commands_in(entries: Iterable[bytes]) -> set[type]:
    return {type(command) for entry in entries for command in c.decode_batch(entry).commands}


def main(name: str, first_seed: int) -> None:
    """Writes several runs, each from an empty state, so that no single time jump dominates."""
    items.READ_AT_ONCE = 2  # lists are short here
    last_state, last_entries = scripted_run()
    runs: list[tuple[State, list[bytes]]] = []
    missing = {type(each) for each in SAMPLES} - commands_in(last_entries)
    for other in {*LOGS} - {name}:
        missing -= commands_in(entries_of(other))
    for seed in range(first_seed, first_seed + SEEDS_MAX):
        state, entries = live(script(seed))
        entries += start_late(state)
        if seed % 4 == 1:
            entries += lose_and_import(state, seed)
        found = commands_in(entries) & missing
        if len(runs) >= LIVES and not found:
            continue  # Further runs are kept only for the commands that no log has yet.
        missing -= found
        runs.append((state, entries))
        if len(runs) >= LIVES and not missing:
            break
    else:
        sys.exit(f"No move has produced {sorted(each.__name__ for each in missing)}.")
    write(name, [*runs, (last_state, last_entries)])


def write(name: str, runs: list[tuple[State, list[bytes]]]) -> None:
    log = bytearray()
    ends = []
    for state, entries in runs:
        for entry in entries:
            log += struct.pack("<I", len(entry)) + entry
        ends.append(
            {
                "entries": len(entries),
                "digest": f"{state.digest:08x}",
                "jobs": len(state.tables.jobs),
                "dead": len(state.tables.dead),
            }
        )
    (HERE / f"{name}.bin").write_bytes(log)
    write_states(name, [entries for _, entries in runs])
    (HERE / f"{name}.snapshot").write_bytes(dump(state))  # of the last run
    (HERE / f"{name}.json").write_text(json.dumps(ends, indent=1) + "\n")
    new = {type(each).__name__: encode_stable(each).hex() for each in SAMPLES}
    (HERE / "commands.json").write_text(json.dumps(BYTES | new | BYTES, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
