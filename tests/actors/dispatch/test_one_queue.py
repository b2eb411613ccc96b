"""Tests that the cost of an operation on one queue does not depend on the other queues."""

from ready_rig import Taker

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.commands import Command, JobGroup, RaiseLevel, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.queues.commands import SetControl
from tests.machine_driver import apply_batch


def test_a_query_or_pause_of_one_queue_touches_only_its_lanes() -> None:
    state, ready = State(), ReadyQueues()

    def tell(command: Command) -> None:
        _, effects = apply_batch(state, command, now_ms=1_000, check=False)
        ready.feed(effects)

    tell(RaiseLevel(HIGHEST_LEVEL))
    for number in range(50):
        spec = JobSpec(f"t{number % 2}", f"q{number}")
        tell(SubmitJobs([JobGroup(spec, [b""])]))
    lines, oldest = ready.oldest_of(["q7", "nobody's"])
    assert (lines, oldest()) == (1, {"q7": 1_000})
    taker = Taker(ready, state)
    for kind, name, lanes in (("queue", "q7", 1), ("task", "t1", 25)):
        tell(SetControl(kind, name, True))
        others = taker.take(50, tasks=("t0", "t1"))
        tell(SetControl(kind, name, False))
        assert len(ready.context.changed) == lanes == 50 - len(others)
        ready.requeue(others)
