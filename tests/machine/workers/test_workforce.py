"""Tests of the counts and indexes of workers as they register, change, drain and leave."""

from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine import snapshot, views
from cluster.machine.apply import apply
from cluster.machine.invariants import check_invariants
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec


def book(state: State, *commands: c.Command) -> None:
    apply(state, c.Batch(1, state.now_ms + 1, list(commands)))
    check_invariants(state)


def counts(state: State) -> tuple[int, int]:
    return views.active_worker_count(state), views.total_slots(state)


def is_offered(state: State, job_id: int) -> bool:
    view = views.job(state, job_id)
    assert view is not None
    return view.is_offered


def test_counts_follow_workers_through_snapshots() -> None:
    state = State()
    both = WorkerSpec("both", 3, ("default", "mail"), ("send", "work"))
    book(state, c.RegisterWorker(both), c.RegisterWorker(both))
    book(state, c.RegisterWorker(WorkerSpec("any", 5, ("*",), ("send",))))
    assert counts(state) == (3, 11)
    book(state, c.DrainWorker(1), c.DrainWorker(1))
    assert counts(state) == (2, 11)
    book(state, c.UpdateWorker(1, WorkerSpec("both", 4, ("mail",), ("work",))))
    assert counts(state) == (2, 12)
    loaded = snapshot.load(snapshot.dump(state))
    check_invariants(loaded)
    book(loaded, c.RemoveWorker(1), c.RemoveWorker(1))
    book(loaded, c.RemoveWorker(2), c.RemoveWorker(3))
    assert counts(loaded) == (0, 0)


def test_a_job_is_offered_while_somebody_who_does_not_drain_serves_it() -> None:
    state = State()
    book(state, c.SubmitJobs([c.JobGroup(JobSpec("send", queue="other"), [b"null"])]))
    assert not is_offered(state, 1)
    book(state, c.RegisterWorker(WorkerSpec("w", 1, ("default",), ("send",))))
    assert not is_offered(state, 1)
    book(state, c.RegisterWorker(WorkerSpec("any", 1, ("*",), ("send", "work"))))
    assert is_offered(state, 1)
    book(state, c.DrainWorker(2))
    assert not is_offered(state, 1)


def test_workers_are_found_by_a_label_as_they_come_change_and_go() -> None:
    state = State()
    labels = state.tables.workers.labels
    offer = WorkerSpec("w", 1, ("default",), ("send",))
    for host in ("a", "b", "b"):
        book(state, c.RegisterWorker(replace(offer, labels={"host": host, "zone": "eu"})))
    assert list(labels.with_all([("zone", "eu"), ("host", "b")]) or ()) == [2, 3]
    book(state, c.UpdateWorker(2, replace(offer, labels={"host": "c"})), c.DrainWorker(3))
    book(state, c.RegisterWorker(replace(offer, labels={"host": "c"})), c.RemoveWorker(1))
    assert {value: [*ids] for value, ids in labels.values("host").items()} == {
        "b": [3],
        "c": [2, 4],
    }
    assert labels.with_all([("host", "a")]) == ()
    assert labels.with_all([]) is None


def test_workers_with_the_same_tasks_share_one_list_of_names() -> None:
    def spec(names: str) -> WorkerSpec:
        return WorkerSpec("w", 1, ("default",), tuple(names.split()))

    def lists(state: State) -> int:
        return len({id(row.spec.tasks) for row in state.tables.workers.values()})

    state = State()
    book(state, *(c.RegisterWorker(spec(names)) for names in ("a b", "a b", "a c")))
    assert lists(state) == 2
    book(state, c.DrainWorker(2), c.RemoveWorker(1), c.UpdateWorker(3, spec("a b")))
    assert lists(state) == 1
    loaded = snapshot.load(snapshot.dump(state))
    book(loaded, c.RegisterWorker(spec("a b")))
    assert lists(loaded) == 1
