"""The same assertions on Quorate and, in the nightly run, on Redis."""

import gc
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

pytest.importorskip("celery")

from .conftest import PATIENCE, Project, until
from .programs import running_redis

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked_celery")]


@pytest.fixture(params=["quorate", pytest.param("redis", marks=pytest.mark.nightly)])
def either(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Project]:
    if request.param == "quorate":
        yield request.getfixturevalue("project")
        return
    with running_redis(tmp_path) as broker, Project(None, broker.url, tmp_path) as made:
        yield made
        gc.collect()  # A result unsubscribes from Redis when it is collected.


def test_a_key_of_the_backend_expires(either: Project) -> None:
    backend = either.app.backend
    for key in ("soon", "later", "at once"):
        backend.set(key, "1")
    backend.mark_as_done("done", 7)
    assert backend.expire("later", timedelta(hours=1))
    assert backend.expire("soon", 1)
    assert backend.expire(backend.get_key_for_task("done"), 1)
    assert backend.expire("at once", 0)
    assert not backend.expire("missing", 1)
    assert backend.get("at once") is None
    until(lambda: backend.get("soon") is None)
    until(lambda: backend.get_task_meta("done", cache=False)["status"] == "PENDING")
    assert backend.get("later") == b"1"


def test_query_task_finds_a_countdown(either: Project) -> None:
    either.worker()
    result = either.call("echo", 5, countdown=600)
    either.call("echo", 6, countdown=600)
    either.call("echo").get(PATIENCE)
    inspect = either.app.control.inspect(timeout=PATIENCE, limit=1)
    (found,) = inspect.query_task(result.id, "unknown").values()
    assert [*found] == [result.id]
    state, info = found[result.id]
    assert (state, info["name"], info["args"]) == ("scheduled", "echo", [5])


@pytest.mark.parametrize("pool", ["gevent", "prefork"])  # The others cannot terminate a task.
def test_a_terminated_task_is_revoked(either: Project, pool: str) -> None:
    either.worker(pool)
    results = [either.call("hold", "early"), either.call("hold_late", "late")]
    until(lambda: len(either.runs()) == 2)
    for result in results:
        result.revoke(terminate=True)
        until(result.ready)
        assert result.state == "REVOKED"
        if either.client:
            assert either.ended_job(result).status == "cancelled"


@pytest.mark.counts_work
@pytest.mark.parametrize("task", ["hold", "hold_late"])
@pytest.mark.parametrize(
    "pool",
    [
        "gevent",
        *(pytest.param(p, marks=pytest.mark.nightly) for p in ("prefork", "threads", "solo")),
    ],
)
def test_a_cold_shutdown_is_no_success(either: Project, pool: str, task: str) -> None:
    worker = either.worker(pool)
    result = either.call(task, "go")
    until(either.runs)
    worker.send_signal(signal.SIGQUIT)
    if pool == "threads":  # A thread cannot be stopped, so the process stays.
        until(lambda: "kill_job" in (either.folder / "celery-0.log").read_text())
        either.kill(worker)
    worker.wait(PATIENCE)
    assert result.state != "SUCCESS"
    if either.client:
        assert either.jobs(result)[0].status != "completed"
        (either.folder / "go").touch()
        either.worker()
        # In the solo pool, Celery's handler of the signal raises an error inside the task.
        is_returned = task == "hold_late" and pool != "solo"
        expected = ("completed", 2) if is_returned else ("failed", 1)
        assert (either.ended_job(result).status, either.runs().count("go")) == expected


@pytest.mark.nightly
def test_two_sites_each_send_all_their_runs(either: Project) -> None:
    either.worker("threads", "-Q", "north,south", "--without-mingle")
    for site, seconds in (("north", 0.5), ("south", 3.0)):  # North has always sent more recently.
        entry = {"task": "record", "args": [site], "schedule": seconds, "options": {"queue": site}}
        either.start("beat", "-s", str(either.folder / site), beat_schedule={"report": entry})
    until(lambda: either.runs().count("north") >= 40)
    assert either.runs().count("south") >= 3


def test_a_due_countdown_starts_before_the_tasks_that_are_fetched_with_it(either: Project) -> None:
    past = datetime.now(UTC) - timedelta(seconds=1)
    for _ in range(10):
        either.call("record", "countdown", eta=past)
        either.call("record", "later")
    either.worker("solo", worker_prefetch_multiplier=20)
    until(lambda: len(either.runs()) == 20)
    assert either.runs() == ["countdown", "later"] * 10


def test_the_backend_stores_a_number_as_its_digits(either: Project) -> None:
    backend = either.app.backend
    for number, stored in ((5, b"5"), (-2, b"-2"), (1.5, b"1.5"), (0, b"0")):
        backend.set("runs", number)
        assert backend.get("runs") == stored
    assert backend.incr("runs") == 1
    for value in (True, None, [1]):
        with pytest.raises(Exception, match=type(value).__name__):
            backend.set("runs", value)


def test_a_key_of_the_backend_counts(either: Project) -> None:
    backend = either.app.backend
    with ThreadPoolExecutor(8) as threads:
        assert sorted(threads.map(backend.incr, ["runs"] * 40)) == [*range(1, 41)]
    assert backend.get("runs") == b"40"
    backend.set("runs", "-7")
    assert backend.incr(b"runs") == -6
    backend.delete("runs")
    assert backend.incr("runs") == 1
    backend.set("runs", "many")
    with pytest.raises(Exception, match="not an integer"):
        backend.incr("runs")
