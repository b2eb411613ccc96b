"""A `SubmitEach` does what separate commands for its requests do."""

from random import Random

import pytest
from machine_moves import Move, now_after, submit_each
from machine_replicas import book

from chaos.sim.fast_paths import contents
from cluster.machine import commands as c
from cluster.machine import invariants
from cluster.machine.base.command_results import Submitted
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import SingleJob, SubmitEach
from cluster.machine.stored.jobs.tables.outbox_deduplication import numbered_key
from cluster.machine.stored.workers.rows import WorkerSpec


def long_runs(rng: Random, options: list[c.JobGroup]) -> SubmitEach:
    """Returns two runs of similar jobs. One job may be a repeat, or differ in another way."""
    ttl_ms, has_keys = rng.choice((0, 700, 1_000_000)), rng.random() < 0.8
    jobs = [SingleJob(b"%d" % n, f"r{rng.random()}" * has_keys, n, ttl_ms) for n in range(20)]
    keys = "", "k1", jobs[0].request_key, numbered_key("relay", 1)
    changes = [("request_ttl_ms", 5), ("unique_key", "u"), ("notes", b'{"description":"d"}')]
    setattr(rng.choice(jobs), *rng.choice([*changes, *(("request_key", key) for key in keys)]))
    return SubmitEach(options, [0] * 10 + [1] * 10, jobs, [1] * rng.randrange(20))


@pytest.mark.parametrize("seed", range(20))
def test_results_and_state_equal_those_of_separate_commands(seed: int) -> None:
    rng, merged, separate = Random(seed), State(), State()

    def apply(state: State, *commands: c.Command) -> list:
        return book(state, c.encode_batch(c.Batch(1, now_ms, [*commands])))[0]

    now_ms, worker = now_after(merged, 0), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ("a",)))
    for state in (merged, separate):
        apply(state, c.RaiseLevel(HIGHEST_LEVEL), worker, c.SetLimit("key", "customer", "", 2))
    for _ in range(15):
        now_ms += rng.randrange(400)
        command = submit_each(merged, Move(0, *rng.choices(range(10), k=4)))
        if rng.random() < 0.3:
            command = long_runs(rng, command.options)
        (result,) = apply(merged, command)
        commands, positions = list[c.Command](), list[int]()
        for place, job in zip(command.places, command.jobs, strict=True):
            positions.append(len(commands))
            commands += [job.submission(command.options[place]), *job.attachments()]
        new_ids = [
            each.first
            for each, worker_id in zip(result.results, command.worker_ids, strict=False)
            if isinstance(each, Submitted) and each.count and not each.replayed and worker_id == 1
        ]
        *results, settled = apply(separate, *commands, c.AssignJobs(1, new_ids))
        assert result.results == [results[position] for position in positions]
        assert result.assigned.get(1, []) == [i for i in new_ids if i not in settled.refused]
        separate.digest = merged.digest
        assert contents(merged) == contents(separate)
        invariants.check_invariants(merged)
