"""Where Quorate's own scheduling would differ from what Celery programs expect."""

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("celery")

from celery import chord, schedules
from celery.app.task import Context
from celery.contrib.migrate import migrate_tasks
from celery.exceptions import ChordError
from kombu import Connection, Exchange, Queue

from quorate.contrib.broker import beat, cluster

from .conftest import PATIENCE, Nodes, Project, relayed_node, until
from .programs import running_redis
from .project import make_app
from .relay import Relay

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked_celery")]


@pytest.fixture
def relayed(tmp_path: Path) -> Iterator[tuple[Project, Relay, Nodes]]:
    """A project whose workers reach their node through a relay, and are lost after 4 seconds."""
    with (
        relayed_node(tmp_path) as (nodes, relay),
        Project(nodes.client, f"quorate://127.0.0.1:{relay.port}", tmp_path) as project,
    ):
        yield project, relay, nodes


@pytest.mark.parametrize("priority", [0, 6])
def test_queues_take_turns_and_a_due_countdown_keeps_its_place(
    project: Project, priority: int
) -> None:
    project.call("record", "first")
    countdown = project.call("record", "countdown", countdown=3, priority=priority)
    rest = [project.call("record", "bulk") for _ in range(20)]
    project.call("record", "mail", queue="mail")
    until(lambda: project.jobs(countdown)[0].reason != "scheduled")
    project.worker("solo", "-Q", "celery,mail", "--without-mingle", worker_prefetch_multiplier=1)
    rest[-1].get(PATIENCE)
    assert project.runs()[:4] == ["first", "mail", "countdown", "bulk"]


@pytest.mark.counts_work
def test_tasks_have_one_outcome_after_a_stall(relayed: tuple[Project, Relay, Nodes]) -> None:
    project, relay, nodes = relayed
    project.worker("prefork")
    callbacks = {
        "link": project.signature("record", "succeeded").set(immutable=True),
        "link_error": project.signature("record", "failed").set(immutable=True),
    }
    early = project.call("hold", "early", **callbacks)
    until(project.runs)
    project.ended_job(project.call("echo"))  # The worker has reported the start before this.
    late = project.call("hold_late", "late")
    until(lambda: "late" in project.runs())
    path = f"/v1/jobs/{project.jobs(late)[0].id}"
    with relay.stalled():
        until(lambda: nodes.run(nodes.cluster.get(path))["status"] == "pending")
    until(lambda: project.jobs(late)[0].status == "running")
    for name in ("early", "late"):
        (project.folder / name).touch()
    jobs = [project.ended_job(each) for each in (early, late)]
    assert {(job.status, job.attempt) for job in jobs} == {("completed", 1)}
    until(lambda: "succeeded" in project.runs())
    assert project.runs() == ["early", "late", "succeeded"]


@pytest.mark.counts_work
def test_a_task_that_holds_the_gil_runs_once(relayed: tuple[Project, Relay, Nodes]) -> None:
    pytest.importorskip("gevent")
    project = relayed[0]
    project.worker("gevent")
    job = project.ended_job(project.call("hold_gil", 7))
    assert (job.status, job.attempt, project.runs()) == ("completed", 1, ["gil"])
    assert [each.worker_id for each in project.client.workers.list()] == ["w1"]


def test_an_eta_without_a_zone_is_in_utc(project: Project) -> None:
    project.app.conf.timezone = "Asia/Tokyo"
    at = datetime.now(UTC) + timedelta(days=1)
    (job,) = project.jobs(project.call("echo", eta=at.replace(tzinfo=None)))
    assert job.reason == "scheduled"
    assert abs(job.next_run - at) < timedelta(minutes=5)


def test_purge_removes_countdowns_only_from_a_queue_without_a_worker(project: Project) -> None:
    project.call("echo", countdown=3_600)
    assert project.app.control.purge() == 1
    project.worker()
    project.call("echo").get(PATIENCE)
    project.client.queues.pause(project.queue)
    countdown, ready = project.call("echo", countdown=3_600), project.call("echo")
    assert project.app.control.purge() == 1
    assert [project.jobs(each)[0].status for each in (countdown, ready)] == ["pending", "cancelled"]


def test_a_revoke_lasts_without_any_worker(project: Project) -> None:
    other = make_app(f"{project.url}-other")
    elsewhere = other.send_task("echo", task_id=f"same-{project.name}", countdown=3_600)
    countdown = project.call("record", "no", task_id=elsewhere.id, countdown=3_600)
    member = project.signature("record", "no").set(countdown=3_600)
    member_id = member.freeze().id
    body = chord([project.signature("echo", 1), member])(project.signature("total"))
    project.app.control.revoke([countdown.id, member_id, f"later-{project.name}"])
    statuses = {(job.queue == project.queue, job.status) for job in project.jobs(countdown)[1:]}
    assert statuses == {(True, "cancelled"), (False, "pending")}
    project.worker()
    later = project.call("record", "no", task_id=f"later-{project.name}")
    until(lambda: {countdown.state, later.state, body.state} == {"REVOKED", "FAILURE"})
    until(lambda: len(project.runs()) == 3)
    assert {*project.runs()} == {f"revoked:{each}" for each in (countdown.id, member_id, later.id)}


def test_purge_spares_a_due_countdown_that_waits_for_a_worker(project: Project) -> None:
    project.worker("solo")
    project.call("echo").get(PATIENCE)
    project.client.queues.pause(project.queue)
    due, ready = project.call("echo", countdown=0.3), project.call("echo")
    until(lambda: project.jobs(due)[0].reason != "scheduled")
    assert project.app.control.purge() == 1
    assert [project.jobs(each)[0].status for each in (due, ready)] == ["pending", "cancelled"]


def test_a_revoke_is_broadcast_before_one_request_cancels_all_tasks(
    project: Project, monkeypatch: Any
) -> None:
    ids = [project.call("echo", countdown=3_600).id for _ in range(510)]
    paths, request = [], cluster.Cluster.request

    def note_path(self: Any, method: str, path: str, *args: Any, **options: Any) -> bytes:
        paths.append(path)
        return request(self, method, path, *args, **options)

    monkeypatch.setattr(cluster.Cluster, "request", note_path)
    for _ in range(2):  # The second revoke leaves the notices alone.
        project.app.control.revoke(ids[1:])
        assert paths[-2:] == ["/v1/broker/broadcasts", "/v1/broker/revocations"]
    assert len(paths) < 20
    jobs = project.client.jobs.iterate(queue=project.queue)
    counts = Counter((job.status, job.reason == "scheduled") for job in jobs)
    assert counts == {("cancelled", False): 509, ("pending", False): 509, ("pending", True): 1}


@pytest.mark.parametrize("argument", ["secret://name", float("nan"), "x" * 300_000], ids=type)
def test_a_countdown_that_is_sent_after_its_revoke_is_cancelled(
    project: Project, argument: Any
) -> None:
    other = make_app(f"{project.url}-other")
    for task_id in (f"first-{project.name}", f"second-{project.name}"):
        project.app.control.revoke(task_id)
        result = project.call("echo", argument, task_id=task_id, countdown=3_600)
        notice, job = project.jobs(result)
        assert (job.status, notice.status) == ("cancelled", "pending")
        # A task that retries stores the state RETRY after it has sent its countdown.
        assert timedelta(seconds=1) < notice.next_run - job.created_at < timedelta(minutes=5)
        assert notice.payload["body"] == job.payload["body"]
    elsewhere = other.send_task("echo", task_id=task_id, countdown=3_600)
    assert project.jobs(elsewhere)[0].reason == "scheduled"


def test_a_prefix_tells_a_numeric_task_id_from_a_job_id(project: Project) -> None:
    (first,) = project.jobs(project.call("echo"))
    (second,) = project.jobs(project.call("echo", task_id=first.id))
    assert project.client.jobs.get(first.id).id == first.id
    assert project.client.jobs.get(f"task:{first.id}").id == second.id


def test_the_replay_of_a_chord_member_warns_with_another_backend(project: Project) -> None:
    (project.folder / "results").mkdir()
    backend = project.app.conf.result_backend = f"file://{project.folder}/results"
    project.worker("solo", backend=backend)
    member, first = project.signature("read", "a"), project.signature("read", "a")
    results = [member.freeze(), first.freeze(), project.call("read", "a")]
    chord([member, first | project.signature("echo")])(project.signature("echo"))
    assert {project.ended_job(each).status for each in results} == {"failed"}
    (project.folder / "a").write_text("A")
    project.client.jobs.retry_many([each.id for each in results])
    assert {project.ended_job(each).status for each in results} == {"completed"}
    log = (project.folder / "celery-0.log").read_text()
    assert [f"{each.id} is a replayed member" in log for each in results] == [True, True, False]


@pytest.mark.parametrize("is_ordered", [True, False])
def test_replays_complete_a_chord_that_redis_counts(project: Project, is_ordered: bool) -> None:
    pytest.importorskip("redis")

    def replay(result: Any) -> Any:
        project.client.jobs.retry(result.id)
        return project.ended_job(result).status

    with running_redis(project.folder) as redis:
        settings = {"result_backend_transport_options": {"result_chord_ordered": is_ordered}}
        project.app.conf.update(result_backend=redis.url, **settings)
        project.app.backend.result_consumer = Mock()  # Its subscriptions would outlive the server.
        project.worker("solo", backend=redis.url, **settings)
        a, b, c, d = (project.signature("read", name) for name in "abcd")
        first, second, third, fourth = (each.freeze() for each in (a, b, c, d.set(queue="later")))
        on_error = project.signature("record", "failed").set(immutable=True)
        members = [a, b | project.signature("echo"), c, d]
        body = chord(members)(project.signature("echo").on_error(on_error))
        assert {project.ended_job(each).status for each in (first, second, third)} == {"failed"}
        for name in "ad":
            (project.folder / name).write_text(name.upper())
        assert [replay(first), replay(second)] == ["completed", "failed"]  # before the chord's end
        project.app.control.add_consumer("later", reply=True, limit=1, timeout=PATIENCE)
        assert project.ended_job(fourth).status == "completed"
        until(project.runs)
        for name in "bc":
            (project.folder / name).write_text(name.upper())
        assert (replay(third), project.jobs(body)) == ("completed", [])
        assert replay(second) == "completed"
        until(lambda: project.jobs(body))
        assert project.ended_job(body).status == "completed"
        result = project.app.backend.get_task_meta(body.id, cache=False)["result"]
        assert (result if is_ordered else sorted(result)) == [*"ABCD"]
        assert (len(project.jobs(body)), project.runs()) == (1, ["failed"])


def test_a_result_keeps_any_number_of_children(project: Project) -> None:
    children = [project.app.AsyncResult(f"{n:036}") for n in range(90_000)]
    project.app.backend.mark_as_done("parent", 7, Context(id="parent", _children=children))
    meta = project.app.backend.get_task_meta("parent")
    assert (meta["status"], meta["result"], len(meta["children"])) == ("SUCCESS", 7, 90_000)
    assert meta["children"][-1][0][0] == children[-1].id


@pytest.mark.counts_work
def test_replays_by_task_id_complete_a_failed_chord(project: Project) -> None:
    project.worker()
    members = [project.signature("read", name) for name in "abc"]
    results = [member.freeze() for member in members]
    (project.folder / "b").write_text("B")
    body = chord(members)(project.signature("echo"))
    with pytest.raises((ChordError, FileNotFoundError)):
        body.get(PATIENCE)
    assert [project.ended_job(each).status for each in results] == ["failed", "completed", "failed"]
    for name in "ac":
        (project.folder / name).write_text(name.upper())
    assert project.client.jobs.get(results[0].id).id == project.jobs(results[0])[0].id
    assert project.client.jobs.why(results[0].id).status == "failed"
    project.client.jobs.retry(results[0].id)
    assert (project.ended_job(results[0]).status, project.jobs(body)) == ("completed", [])
    project.client.jobs.retry_many([results[2].id])
    until(lambda: project.jobs(body))
    assert project.ended_job(body).output["result"] == ["A", "B", "C"]
    assert len(project.jobs(body)) == 1


@pytest.mark.counts_work
def test_transient_messages_wait_in_a_durable_queue(project: Project) -> None:
    exchange = Exchange("stats", "direct", delivery_mode="transient")
    queue = Queue("views", exchange, "view")
    tap = Queue("tap", exchange, "view", exclusive=True)
    with Connection(project.url) as connection:
        for number in range(3):
            connection.Producer(exchange=exchange).publish(number, "view", declare=[queue, tap])
        assert connection.SimpleQueue(tap).get(timeout=PATIENCE).payload == 0
    with Connection(project.url) as connection:
        views = connection.SimpleQueue(queue)
        assert [views.get(timeout=PATIENCE).payload for _ in range(3)] == [0, 1, 2]
        connection.Producer(exchange=exchange).publish(3, "view")
        assert views.get(timeout=PATIENCE).payload == 3
        with pytest.raises(views.Empty):
            views.get(timeout=0.5)


def test_many_threads_get_their_rpc_results(project: Project) -> None:
    project.app.conf.update(result_backend="rpc://", broker_pool_limit=64)
    all_sent = threading.Barrier(64, action=lambda: project.worker(backend="rpc://"))

    def call(number: int) -> Any:
        result = project.call("record", number)
        all_sent.wait(PATIENCE)
        until(lambda: len(project.runs()) == 64)
        return result.get(PATIENCE)

    with ThreadPoolExecutor(64) as threads:
        assert [*threads.map(call, range(64))] == [*range(64)]


def test_beat_pins_a_record_only_until_its_entry_is_due_again(project: Project) -> None:
    hourly = SimpleNamespace(schedule=schedules.schedule(3_600, app=project.app))
    record = beat._record_of("name", hourly, {})
    assert (record.pinned, round(record.ttl_seconds / 3_600)) == (True, 25)
    clocked = SimpleNamespace(schedule=Mock(is_due=lambda _: (True, None)))
    assert not beat._record_of("name", clocked, {}).pinned
    custom = SimpleNamespace(schedule=schedules.BaseSchedule(app=project.app))
    custom.schedule.is_due = lambda _: (False, 1)
    assert beat._record_of("name", custom, {}).ttl_seconds == beat.RECORD_SECONDS_MAX
    hourly.model = SimpleNamespace(one_off=True)
    assert not beat._record_of("name", hourly, {}).pinned


def test_a_worker_without_prefetch_takes_only_what_it_can_start(project: Project) -> None:
    project.worker(worker_disable_prefetch=True)
    for name in "ab":
        project.call("hold", name)
    until(lambda: len(project.runs()) == 2)
    short = project.call("echo", 1)
    project.worker()
    assert short.get(PATIENCE) == 1
    assert "Ignoring" not in (project.folder / "celery-0.log").read_text()


def test_migrate_moves_countdowns_with_their_eta(project: Project) -> None:
    sent = [project.call("echo", countdown=countdown) for countdown in (None, 3_600, 7_200)]
    with Connection(project.url) as source, Connection(f"{project.url}-new") as target:
        migrate_tasks(source, target, app=project.app, ack_messages=True, limit=3, timeout=PATIENCE)
    moved = [project.jobs(each)[0] for each in sent]
    assert {job.queue for job in moved} == {f"{project.name}-new:celery"}
    assert [job.reason == "scheduled" for job in moved] == [False, True, True]


def test_a_worker_has_one_retry_time_for_clients_old_and_new(monkeypatch: Any) -> None:
    monkeypatch.setattr(cluster, "_clusters", {})
    monkeypatch.setattr(cluster.Cluster, "default_retry_seconds", cluster.RETRY_SECONDS)
    urls = [f"quorate://127.0.0.1:1/{rest}" for rest in ("a", "b?retry_seconds=2", "c")]
    made = [cluster.Cluster.at(cluster.Address.parse(url)) for url in urls[:2]]
    cluster.Cluster.outlast_outages()
    made.append(cluster.Cluster.at(cluster.Address.parse(urls[2])))
    assert [each.client.transport.retry_seconds for each in made] == [300, 2, 300]


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("process", "seconds"),
    [("sender", 1), ("starting worker", 5), ("connected worker", 300), ("pool process", 300)],
)
def test_the_first_message_of_a_task_gets_the_whole_retry_time(
    monkeypatch: Any, process: str, seconds: int
) -> None:
    def connect() -> None:
        with Connection("quorate://127.0.0.1:1") as connection:
            connection.connect()

    request = Mock()
    monkeypatch.setattr(cluster, "_clusters", {})
    monkeypatch.setattr(cluster.Cluster, "default_retry_seconds", cluster.RETRY_SECONDS)
    monkeypatch.setattr(cluster.Cluster, "request", request)
    if process != "sender":
        cluster.Cluster.outlast_outages()
    if process == "connected worker":
        connect()
    if process == "pool process":
        monkeypatch.setattr(cluster, "os", SimpleNamespace(getpid=lambda: -1))
    connect()
    skipped = request.call_args.kwargs["waited_seconds"]
    assert cluster.Cluster.default_retry_seconds - skipped == seconds
