"""Tests how chores and the foreground share an event loop whose time only work advances."""

import asyncio
from collections import Counter
from collections.abc import Iterator

import pytest

from cluster.actors import chore_scheduler
from cluster.actors.time_slicing import TimeSlicer


class WorkLoop(asyncio.SelectorEventLoop):
    """An event loop that is also the nodes' clock."""

    def __init__(self) -> None:
        self.spent_us: Counter[str] = Counter()
        super().__init__()

    def time(self) -> float:
        return self.spent_us.total() / 1e6

    def monotonic_ms(self) -> int:
        return self.spent_us.total() // 1000

    async def chore(self, name: str, step_us: int = 100, *, is_urgent: bool = False) -> None:
        slicer = TimeSlicer(self, is_urgent=is_urgent)
        while True:
            self.spent_us[name] += step_us
            await slicer.step()

    def foreground(self, turns: int, turn_us: int) -> Counter[str]:
        """Run a request of so many turns, and return who has used the loop meanwhile."""

        async def request() -> Counter[str]:
            before = self.spent_us.copy()
            for _ in range(turns):
                self.spent_us["foreground"] += turn_us
                await asyncio.sleep(0)
            return self.spent_us - before

        return self.run_until_complete(request())


@pytest.fixture
def work() -> Iterator[WorkLoop]:
    with asyncio.Runner(loop_factory=WorkLoop) as runner:
        yield runner.get_loop()


def start(work: WorkLoop, count: int, step_us: int = 100) -> list[asyncio.Task[None]]:
    tasks = [work.create_task(work.chore(f"chore {n}", step_us)) for n in range(count)]
    work.foreground(20, 0)
    return tasks


@pytest.mark.parametrize("chores", [1, 10])
def test_a_request_of_many_turns_waits_for_at_most_one_slice(work: WorkLoop, chores: int) -> None:
    start(work, chores)
    for idle_turns in range(10, 20):
        work.foreground(idle_turns, 0)
        spent = work.foreground(12, 100)
        assert spent.total() - spent["foreground"] <= 1_000


def test_chores_share_an_idle_loop_without_waiting_for_time_to_pass(work: WorkLoop) -> None:
    start(work, 3)
    spent = work.foreground(600, 0)
    assert len(spent) == 3
    assert min(spent.values()) >= 40_000


@pytest.mark.parametrize(
    ("chores", "step_us", "turn_us"),
    [(1, 100, 200), (1, 100, 5_000), (1, 10_000, 500), (20, 100, 200), (20, 100, 10_000)],
)
def test_chores_get_a_third_of_a_saturated_loop(
    work: WorkLoop, chores: int, step_us: int, turn_us: int
) -> None:
    start(work, chores, step_us)
    spent = work.foreground(400, turn_us)
    assert len(spent) == chores + 1
    assert spent["foreground"] / spent.total() == pytest.approx(2 / 3, abs=0.04)


def test_urgent_work_gets_a_slice_in_every_turn(work: WorkLoop) -> None:
    work.create_task(work.chore("urgent", is_urgent=True))
    assert work.foreground(10, 1_000)["urgent"] == 10 * 4_000


def test_cancelled_chores_hold_up_no_other_and_leave_the_loop_idle(work: WorkLoop) -> None:
    *cancelled, last = start(work, 3)
    for task in cancelled:
        task.cancel()
    assert [*work.foreground(30, 0)] == ["chore 2"]
    last.cancel()
    work.foreground(10, 0)
    assert id(work) not in chore_scheduler._schedulers
