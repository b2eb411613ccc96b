"""P15: the memory per pending item of a workflow step, compared with a pending job.

It runs in one process and measures only the replicated state: the memory that Python's allocators
still hold after the jobs or the list of items were applied. All payloads have the same size.
"""

import tracemalloc
from collections.abc import Callable
from pathlib import Path
from random import Random

from bench.harness import Result, Scale
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan

ITEMS = 100_000  # The maximum for one step.
PAYLOAD_BYTES = 40  # The largest size at which all items fit into one step's output.
BATCH = 1_000
JOB = JobSpec("resize")
STEPS = (
    StepPlan("find", JobSpec("find"), (b"1",)),
    StepPlan("resize", JOB, (b"", b""), (MAP_ITEM_REF,), (Edge(0),), each=0),
)


async def measure(scale: Scale, folder: Path) -> list[Result]:
    job, job_written = _bytes_each(_submit)
    item, item_written = _bytes_each(_return_list)
    figures = {
        "ratio": f"{item / job:.2f}",
        "an item": f"{item:.0f} B",
        "a job": f"{job:.0f} B",
        "in snapshots": f"{item_written / job_written:.2f}",
    }
    what = f"memory per waiting item of {ITEMS:,}, against a waiting job"
    return [Result("P15", what, figures, "<= 1.3 x")]


def _bytes_each(bring: Callable[[State, Random], None]) -> tuple[float, float]:
    """Return the bytes per item that `bring` adds in memory and in a snapshot."""
    state = State()
    worker = c.RegisterWorker(WorkerSpec("w", 1, ("*",), ("find",)))
    _book(state, c.RaiseLevel(HIGHEST_LEVEL), worker)
    written = _written(state)
    tracemalloc.start()
    bring(state, Random(1))
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return held / ITEMS, (_written(state) - written) / ITEMS


def _submit(state: State, rng: Random) -> None:
    for _ in range(ITEMS // BATCH):
        _book(state, c.SubmitJobs([c.JobGroup(JOB, _payloads(rng, BATCH))]))


def _return_list(state: State, rng: Random) -> None:
    _book(state, SubmitWorkflow("thumbnails", STEPS))
    (job_id,) = state.tables.jobs
    output = b"[%b]" % b",".join(_payloads(rng, ITEMS))
    _book(state, c.AssignJobs(1, [job_id]), c.CompleteJobs(1, [job_id], [1], [output]))


def _book(state: State, *commands: c.Command) -> None:
    """Apply commands after encoding and decoding, so the state shares no objects with them."""
    entry = c.encode_batch(c.Batch(1, state.now_ms + 1, [*commands]))
    apply(state, c.decode_batch(entry))


def _payloads(rng: Random, count: int) -> list[bytes]:
    return [b'"%b"' % rng.randbytes(PAYLOAD_BYTES // 2 - 1).hex().encode() for _ in range(count)]


def _written(state: State) -> int:
    return sum(map(len, snapshot.dump(state)))
