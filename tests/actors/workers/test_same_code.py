"""Tests how unlabelled worker pools with overlapping tasks are merged, and what that costs."""

from cluster.insight.scaling.worker_pools import UnlabelledPools


class Task(str):
    """A name that counts how often it is looked up."""

    looked_up = 0

    def __hash__(self) -> int:
        Task.looked_up += 1
        return super().__hash__()


def test_a_pool_with_the_tasks_of_two_pools_merges_them() -> None:
    keys = [("", ("q",), tasks) for tasks in (("a",), ("b",), ("a", "b"), ("c",))]
    same = UnlabelledPools()
    for key in keys:
        same.add(key)
    assert [same.pool(key) for key in keys] == [keys[0]] * 3 + [keys[3]]


def test_adding_a_pool_takes_a_few_lookups_per_task() -> None:
    tasks = tuple(Task(number) for number in range(1_000))
    same = UnlabelledPools()
    same.add(("", ("q",), tasks))
    assert Task.looked_up < 10 * len(tasks)
