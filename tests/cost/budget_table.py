"""The performance budgets of a job, as counts of bytes, frames, entries and memory.

Counts are the same on a busy machine, so the limits can be tight. If you make something cheaper,
lower its budget to the new measurement. If you have to raise a budget, say why in the commit. The
workload is one batch of 1,000 no-op jobs of 100 bytes, on three nodes with one worker, all in one
process (`budget_rig`), with Python 3.15. `test_python_calls` limits the work of a single job.
"""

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

# Memory of one replica: the state, ready queues and metrics.
MEMORY = {
    "bytes per pending job": about(100.9),
    "bytes per running job": about(101.3),
    "blocks per pending job": Budget(0.01, 0.05),
    "blocks more per running job": Budget(0.01, 0.05),
    "blocks left per finished job": Budget(0, 0.05),
}
