"""What becomes of tasks when workers, beat processes and leaders stop or are killed."""

import signal
from itertools import pairwise
from pathlib import Path

import pytest

pytest.importorskip("celery")

from celery import chord
from celery.exceptions import TaskRevokedError, WorkerLostError

from .conftest import PATIENCE, Project, running_nodes, until

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked_celery")]


@pytest.mark.counts_work
def test_only_tasks_with_acks_late_or_unstarted_ones_run_after_a_kill(project: Project) -> None:
    worker = project.worker()
    early = project.call("hold", "early")
    until(project.runs)
    project.ended_job(project.call("echo"))  # The worker has reported the start before this.
    late = project.call("hold_late", "late")
    until(lambda: "late" in project.runs())
    prefetched = project.call("echo", 1)
    until(lambda: project.jobs(prefetched)[0].status == "running")
    project.kill(worker)
    for name in ("early", "late"):
        (project.folder / name).touch()
    project.worker()
    assert (late.get(PATIENCE), prefetched.get(PATIENCE)) == ("late", 1)
    with pytest.raises(WorkerLostError):
        early.get(PATIENCE)
    assert project.runs() == ["early", "late", "late"]
    until((project.folder / "lost-early").exists)  # The signal `task_failure` was sent.
    project.client.jobs.retry(project.ended_job(early).id)
    assert project.ended_job(early).status == "completed"


def test_a_worker_logs_a_waiting_task_that_no_worker_knows(project: Project) -> None:
    project.app.send_task("elsewhere", queue="unserved")
    result, log = project.app.send_task("misspelt"), project.folder / "celery-0.log"
    project.worker()
    until(lambda: "unregistered task of type 'misspelt'" in log.read_text())
    assert "elsewhere" not in log.read_text()
    assert (result.state, project.jobs(result)[0].reason) == ("PENDING", "no_worker")


@pytest.mark.counts_work
def test_tasks_that_a_pool_process_does_not_survive(project: Project) -> None:
    project.worker("prefork")
    limited, crashed = project.call("hold", "slow", time_limit=0.5), project.call("detour", "exit")
    assert project.ended_job(limited).error_type == "TimeLimitExceeded"
    assert project.ended_job(crashed).error_type == "WorkerLostError"
    revoked, cancelled = project.call("hold", "a"), project.call("hold_late", "b")
    until(lambda: {"a", "b"} <= {*project.runs()})
    unstarted = project.call("record", "never")
    inspect = project.app.control.inspect(timeout=PATIENCE, limit=1)
    until(lambda: unstarted.id in str(inspect.reserved()))
    project.client.jobs.cancel(project.jobs(unstarted)[0].id)
    until(unstarted.ready)
    project.client.jobs.cancel(project.jobs(cancelled)[0].id)
    revoked.revoke(terminate=True)
    for result in (revoked, cancelled, unstarted):
        with pytest.raises(TaskRevokedError):
            result.get(PATIENCE)
        assert project.ended_job(result).status == "cancelled"
    assert project.call("echo", 1).get(PATIENCE) == 1
    assert "never" not in project.runs()


@pytest.mark.counts_work
@pytest.mark.parametrize(
    "pool",
    [
        "prefork",
        pytest.param("threads", marks=pytest.mark.nightly),
    ],
)
def test_a_paused_worker_does_not_start_the_tasks_that_it_has_lost(
    project: Project, pool: str
) -> None:
    worker = project.worker(pool)
    project.ended_job(project.call("echo"))
    (project.folder / "once").touch()
    worker.send_signal(signal.SIGSTOP)
    result = project.call("hold", "once")
    until(lambda: (job := project.jobs(result)[0]).attempt and job.status == "pending")
    worker.send_signal(signal.SIGCONT)
    assert project.ended_job(result).status == "completed"
    project.ended_job(project.call("echo"))
    assert project.runs() == ["once"]


@pytest.mark.counts_work
def test_a_drained_worker_finishes_its_tasks_and_returns_the_rest(project: Project) -> None:
    worker = project.worker("prefork")
    running = [project.call("hold", "go"), project.call("hold_late", "go")]
    until(lambda: len(project.runs()) == 2)
    rest = [project.call("record", n) for n in range(4)]
    project.client.workers.drain(project.jobs(running[0])[0].worker_id)
    (project.folder / "go").touch()
    assert worker.wait(PATIENCE) == 0
    assert [project.jobs(each)[0].status for each in running] == ["completed"] * 2
    project.worker()
    assert [project.ended_job(each).failures for each in rest] == [0] * 4
    assert sorted(project.runs()) == [*"0123", "go", "go"]


def test_priorities_protocol_1_and_another_backend(project: Project) -> None:
    project.app.conf.update(result_backend="rpc://", task_protocol=1)
    results = [project.call("record", n, priority=n) for n in (9, 0, 5)]
    project.worker("solo", backend="rpc://", worker_prefetch_multiplier=1)
    until(results[0].ready)
    assert [each.get(PATIENCE) for each in results] == [9, 0, 5]
    assert project.runs() == [*"059"]


@pytest.mark.counts_work
def test_several_beats_send_each_run_once(project: Project) -> None:
    schedule = {name: {"task": name, "args": [1], "schedule": 1.0} for name in ("echo", "read")}

    def sent(name: str) -> list[float]:
        jobs = project.client.jobs.iterate(queue=project.queue, name=name)
        return sorted(job.created_at.timestamp() for job in jobs)

    beats = [
        project.start("beat", "-s", str(project.folder / name), beat_schedule=schedule)
        for name in "abc"
    ]
    for beat in beats:
        goal = len(sent("echo")) + 3
        until(lambda goal=goal: all(len(sent(name)) >= goal for name in schedule))
        project.kill(beat)
    for name in schedule:  # A stall can delay a run until shortly before the next one.
        gaps = [after - before for before, after in pairwise(sent(name))]
        assert len(gaps) <= sum(gaps) + 2


@pytest.mark.counts_work
@pytest.mark.parametrize(
    ("chords", "kills"),
    [
        pytest.param(3, 2, marks=pytest.mark.timeout(900)),
        pytest.param(100, 12, marks=[pytest.mark.nightly, pytest.mark.timeout(2_700)]),
    ],
)
def test_chords_survive_kills_of_leaders_and_workers(
    tmp_path: Path, chords: int, kills: int
) -> None:
    size = 100
    with (
        running_nodes(tmp_path, 3) as nodes,
        Project(nodes.client, f"quorate://{nodes.hosts}", tmp_path) as project,
    ):
        ranges = [range(first, first + size) for first in range(0, chords * size, size)]
        results = [
            chord([project.signature("record", n) for n in each])(project.signature("total"))
            for each in ranges
        ]
        workers = [project.worker("prefork"), project.worker("threads")]

        def wait_for_runs(count: int) -> None:
            """Fails if the workers stall, but not if they are merely slow."""
            while (seen := len(project.runs())) < count:
                until(lambda: len(project.runs()) > seen)

        for kill in range(1, kills + 1):
            wait_for_runs(kill * chords * size // (kills + 2))
            leader = nodes.run(nodes.cluster.leader())
            if kill % 3:
                project.kill(workers.pop(0))
                workers.append(project.worker(("threads", "prefork")[kill % 2]))
            if kill % 3 != 1:
                nodes.run(leader.kill())
                nodes.run(nodes.cluster.leader(but=leader))
                nodes.run(leader.start())
        wait_for_runs(chords * size)
        assert [each.get(3 * PATIENCE) for each in results] == [*map(sum, ranges)]
        counts = nodes.run(nodes.cluster.finished(PATIENCE))
        assert (counts["completed"], counts["failed"]) == (chords * (size + 1), 0)  # one body each
        assert {*map(int, project.runs())} == {*range(chords * size)}
        assert not [*project.app.backend.cluster.pinned(f"{project.name}:chord-unlock-")]
        print(f"{len(project.runs()) - chords * size} tasks ran again")
