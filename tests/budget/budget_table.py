"""The performance budgets of a job, as counts of bytes, frames, entries, instructions and memory.

Counts are the same on a busy machine, so the limits can be tight. If you make something cheaper,
lower its budget to the new measurement. If you have to raise a budget, say why in the commit. The
workload is one batch of 1,000 no-op jobs of 100 bytes, on three nodes with one worker, all in one
process (`budget_rig`), with Python 3.11. `test_python_calls` limits the work of a single job.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Budget:
    """`measured` is the value when the budget was set. More than `limit` is a regression."""

    measured: float
    limit: float


def about(measured: float, margin: float = 0.15) -> Budget:
    return Budget(measured, measured * (1 + margin))


def exactly(measured: float) -> Budget:
    """Returns a budget for a small integer, which must not grow at all."""
    return Budget(measured, measured + 0.5)


# Per 1,000 jobs in one batch.
COUNTS = {
    "entries": exactly(2),  # submitted and assigned, completed
    "commands": exactly(3),
    "entries sent": exactly(2),  # to each follower: once, regardless of acknowledgements
    "fsyncs": exactly(2),  # one per entry while nobody else submits
    "fsyncs of followers": exactly(2),
    "frames to followers": about(3),  # entries and commit index; heartbeats do not count
    "frames to the worker": exactly(2),  # the jobs, an acknowledgement
    "frames of the worker": exactly(1),  # results and credit
    "bytes to followers": about(105_900, 0.1),
    "journal bytes": about(105_900, 0.1),
    "bytes to the worker": about(106_000, 0.1),
    "bytes of the worker": about(3_661, 0.1),
    "history bytes": about(59_800),  # payloads of random digits
}

# Per single job, on three nodes.
LONE = {
    "fsyncs": exactly(2),
    "turns for what disks have written": exactly(0),  # the submitter waited for the write
    "runs of the leader": exactly(2),  # one for each of the two commits
    "runs of a follower": exactly(3),  # two entries and the last commit index
    "frames to a follower": exactly(3),
    "frames to the worker": exactly(2),
    "frames of the worker": exactly(1),
}

# For 100 concurrent durable functions that save 20 steps each.
SAVED = {
    "entries": about(22),  # the submission, one shared entry per step, the completions
    "frames to the worker": about(23),
    "frames of the worker": about(22),
}

# Executed bytecode instructions of the steps of `bench.micro`, per operation. A comprehension that
# reads an attribute counts where `map` with an `attrgetter` does not, but takes half as long.
STEPS = {
    "client: submit many of a task, 1,000 at a time": about(42.3),
    "client: submit many by name, 1,000 at a time": about(111.4),
    "edge: group it by what jobs have in common": about(12.6),
    "edge: read and group one that says that once": about(0.9),
    "edge: group it where no job is like another": about(437.4, 0.05),
    "machine: submit": about(1.0, 0.3),
    "machine: submit, delayed": about(1.2, 0.3),
    "machine: assign": about(1.8, 0.25),
    "machine: complete": about(1.6, 0.3),
    "machine: declare a function": about(242.3),
    "machine: save a step of a function": about(345.2),
    "machine: fail, retried": about(722.0, 0.05),
    "machine: fail, dead": about(767.6, 0.05),
    "machine: cancel, pending": about(85.1),
    "machine: launch by a schedule": about(1011.6),
    "machine: snapshot, written": about(3.4, 0.25),
    "machine: snapshot, loaded": about(20.4, 0.05),
    "timers: insert, within ten seconds": about(68.9),
    "timers: cancel": about(61.9),
    "timers: advance ten seconds, in steps of 10 ms": about(308.7, 0.05),
    "derived: ready queues, taken from by the leader": about(0.9, 0.3),
    "derived: ready queues, trimmed at a follower": about(0.4, 0.3),
    "derived: metrics, assigned and completed": about(0.4, 0.5),
    "disk: journal, entry of 200 B, one write for 100": about(106.6),
    "disk: journal, entry of 200 B, each written": about(316.5),
    "disk: journal, entry of 102 kB, each written": about(316.5),
    "disk: history, 1,000 finished jobs at a time": about(17.6),
    "disk: history, summed up": about(6.5),
    "wire: append with an entry of 200 B, encoded": about(192.1),
    "wire: append with an entry of 200 B, decoded": about(245.2),
    "wire: append with an entry of 102 kB, encoded": about(192.1),
    "wire: append with an entry of 102 kB, decoded": about(245.2),
    "wire: acknowledgement, encoded and decoded": about(227.2),
    "leader: submit, proposed and applied, 1,000 at a time": about(5.4),
    "leader: assign: chosen, proposed, applied, framed": about(9.2),
    "leader: the same, of a queue with limits": about(11.4),
    "leader: complete, proposed and applied, 1,000 at a time": about(4.8),
    "leader: assign and complete, each with a key of its own": about(372.8),
    "leader: the same, with a limit of one for each key": about(440.6),
    "leader: submit and assign, 10 at a time": about(1118.0, 0.05),
    "leader: submit and assign, one at a time": about(9008.0, 0.05),
    "worker: run a no-op, 1,000 at a time": about(326.0),
    "worker: run a no-op, one at a time": about(1169.1),
    "worker: save a step, of 100 functions side by side": about(1748.7, 0.03),
}

# Memory of one replica: the state, ready queues and metrics.
MEMORY = {
    "bytes per pending job": about(100.9),
    "bytes per running job": about(101.3),
    "blocks per pending job": Budget(0.01, 0.05),
    "blocks more per running job": Budget(0.01, 0.05),
    "blocks left per finished job": Budget(0, 0.05),
}
