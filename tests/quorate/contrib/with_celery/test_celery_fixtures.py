"""The pytest fixtures, settings and schedules of a Celery application."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from quorate.application.app import MADE
from quorate.application.worker_defaults import WorkerFlags
from quorate.celery import Celery, chain, signals, signature
from quorate.celery.schedules import BaseSchedule, crontab, is_custom, schedule
from quorate.contrib.celery.canvas_to_steps import stored
from quorate.contrib.celery.exceptions import EncodeError, ImproperlyConfigured
from quorate.contrib.celery.internal_canvas_jobs import call_with_details
from quorate.contrib.celery.kombu.serialization import REGISTERED
from quorate.contrib.celery.request import Request
from quorate.contrib.celery.routes import priority_of
from quorate.contrib.celery.serialization import decode, encode
from quorate.contrib.celery.utils.time import remaining
from quorate.contrib.celery.worker_setup import equip
from quorate.testing import SubmittedJobs, eager


@pytest.fixture(autouse=True)
def only_own_applications() -> Iterator[None]:
    """The fixtures under test apply to all applications, including those of other test modules."""
    others = list(MADE)
    MADE.clear()
    yield
    MADE.update(others)


@pytest.fixture
def app(request: pytest.FixtureRequest) -> Iterator[Celery]:
    made = Celery("fixtures", task_default_queue=f"fixtures-{request.node.originalname}"[:60])
    yield made
    made.close()
    Celery("default")  # so that later tests do not inherit these settings


def mail_task(app: Celery, sent: list[str]) -> Any:
    @app.task(name="mail", bind=True)
    def mail(self: Any, to: str) -> str:
        if to == "busy" and not self.request.retries:
            raise self.retry(countdown=600)
        sent.append(to)
        return to.upper()

    return mail


@pytest.mark.slow
def test_eager_runs_celery_tasks(quorate_eager: SubmittedJobs, app: Celery) -> None:
    sent: list[str] = []
    mail = mail_task(app, sent)
    result = mail.delay("a")
    assert (sent, result.get()) == (["a"], "A")
    mail.apply_async(["b"], countdown=3600, outbox="default")
    mail.delay("busy")
    assert chain(mail.s("c"), mail.s()).delay().get() == "C"
    assert sent == ["a", "b", "busy", "c", "C"]

    @app.task(name="later")
    def later() -> int:
        return 7

    assert later.delay().get() == 7


def test_submitted_lists_celery_tasks(quorate_submitted: SubmittedJobs, app: Celery) -> None:
    sent: list[str] = []
    mail = mail_task(app, sent)
    mail.delay("a")
    mail.apply_async(["b"], outbox="default")
    assert [(job.name, job.payload["args"]) for job in quorate_submitted] == [
        ("mail", ["a"]),
        ("mail", ["b"]),
    ]
    assert not sent


@pytest.mark.real
@pytest.mark.parametrize("is_used_before", [False, True])
def test_the_worker_fixture_runs_both_kinds_of_tasks(
    app: Celery, is_used_before: bool, request: pytest.FixtureRequest
) -> None:
    mail = mail_task(app, [])
    if is_used_before:

        @app.scheduler.task(queue=app.conf.task_default_queue)
        def native(number: int) -> int:
            return number + 1

    request.getfixturevalue("quorate_worker")
    assert mail.delay("a").get(60) == "A"
    if is_used_before:
        assert native.submit_sync(1).result(60) == 2


def test_task_revoked_is_sent_for_every_revocation_and_for_no_failure(app: Celery) -> None:
    seen: list[tuple[Any, ...]] = []

    def receiver(sender: Any, request: Any, terminated: bool, expired: bool, **more: Any) -> None:
        seen.append((sender.name, request.id, request.args, terminated, expired))

    @app.task(name="fails")
    def fails() -> None:
        raise ValueError

    mail = mail_task(app, [])
    signals.task_revoked.connect(receiver)
    with eager(equip(app, __name__)) as jobs:
        fails.delay()
        with jobs.held():
            mail.apply_async(["a"], task_id="waiting").revoke()
            mail.apply_async(["b"], task_id="late", expires=60)
            jobs.advance(120)
    signals.task_revoked.disconnect(receiver)
    assert seen == [("mail", "waiting", ["a"], False, False), ("mail", "late", ["b"], False, True)]


@pytest.mark.matrix(2)
@pytest.mark.parametrize(
    ("served", "queue"), [(["red.mail", "blue.mail"], "mail"), (["other"], "other"), (None, "mail")]
)
def test_task_revoked_is_sent_from_a_queue_that_the_worker_serves(
    app: Celery, served: list[str] | None, queue: str
) -> None:
    def receiver(**details: Any) -> None: ...

    app.conf.task_default_queue = "mail"
    mail_task(app, [])
    signals.task_revoked.connect(receiver)
    app.scheduler.prepare_worker(WorkerFlags(queues=served))
    signals.task_revoked.disconnect(receiver)
    assert app.scheduler.tasks["mail"].options["on_failure"].queue == queue


@pytest.mark.parametrize(
    ("settings", "order"),
    [
        ({"broker_url": "redis://"}, [0, 3, 6, 9]),
        (
            {"broker_url": "redis://", "broker_transport_options": {"priority_steps": range(10)}},
            [None, *range(1, 10)],
        ),
        ({"broker_url": "amqp://"}, [9, 5, 1, None]),
        ({"broker_url": "amqp://", "task_queue_max_priority": 9}, [*range(9, 0, -1), None]),
    ],
)
def test_priorities_keep_the_order_of_the_broker(
    app: Celery, settings: dict[str, Any], order: list[int | None]
) -> None:
    app.conf.update(settings)
    found = [priority_of(app, each) or 5 for each in order]
    assert found == sorted({*found}) and {*found} <= {*range(1, 11)}
    assert priority_of(app, 0) == (priority_of(app, None) or 5)


def test_a_priority_without_a_broker_is_refused(
    quorate_submitted: SubmittedJobs, app: Celery
) -> None:
    with pytest.raises(ImproperlyConfigured, match="Set broker_url"):
        mail_task(app, []).apply_async(["a"], priority=5)
    assert not quorate_submitted


def test_a_worker_starts_with_a_router_that_reads_the_arguments(app: Celery) -> None:
    app.conf.task_routes = [lambda name, args, *more, **named: {"queue": args[0]}]
    mail_task(app, [])
    assert "mail" in equip(app, __name__).tasks


def test_what_a_schedule_cannot_do_is_refused(app: Celery) -> None:
    class Weekdays(crontab):
        def is_due(self, last_run_at: datetime) -> tuple[bool, float]:
            return False, 1

    for entry, text in (
        ({"schedule": 5, "options": {"countdown": 3}}, "countdown is not supported"),
        ({"schedule": Weekdays()}, "subclass BaseSchedule"),
    ):
        app.conf.beat_schedule = {"entry": {"task": "mail", **entry}}
        with pytest.raises(ImproperlyConfigured, match=text):
            equip(app, __name__)


def test_helpers_of_custom_schedules_agree_with_celery() -> None:
    theirs = pytest.importorskip("celery.utils.time")
    start = datetime(2026, 3, 4, 5, 6, 7, 8, tzinfo=UTC)
    for seconds in (5, 90, 4000, 100_000):
        given = (start, timedelta(seconds=seconds), start + timedelta(seconds=30))
        assert remaining(*given) == theirs.remaining(*given)
        assert remaining(*given, relative=True) == theirs.remaining(*given, relative=True)

    class Own(BaseSchedule):
        pass

    assert [is_custom(each) for each in (Own(), schedule(5), crontab())] == [True, False, False]
    assert schedule(60, nowfun=lambda: start + timedelta(seconds=45)).is_due(start) == (False, 15)


def test_a_registered_serializer_gets_what_json_would_change(
    app: Celery, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept: list[Any] = []

    def dumps(value: Any) -> str:
        if isinstance(value, complex):
            raise TypeError("not real")
        kept.append(value)
        return str(len(kept) - 1)

    app.conf.task_serializer = "own"
    with pytest.raises(ImproperlyConfigured, match="'own' is not registered"):
        encode([1])
    monkeypatch.setitem(REGISTERED, "own", (dumps, lambda text: kept[int(text)]))
    values = [Fraction(1, 3), (1, 2), {7: "a"}, {"plain": [1, None], "$ref": 2}]
    encoded = encode(values)
    assert (decode(encoded), kept) == (values, values[:3])
    with pytest.raises(EncodeError, match="not real"):
        encode([1j])
    app.conf.task_serializer = "json"
    with pytest.raises(ImproperlyConfigured, match="same task_serializer"):
        decode(encoded)


def test_modules_are_imported_when_celery_imports_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "broken_package").mkdir()
    (tmp_path / "broken_package" / "tasks.py").write_text("import missing_library")
    monkeypatch.syspath_prepend(tmp_path)
    app = Celery("late", task_cls="missing_module:Base", set_as_current=False)
    app.autodiscover_tasks(["json.missing", "json"], force=True)
    with pytest.raises(ModuleNotFoundError, match="missing_library"):
        app.autodiscover_tasks(["broken_package"], force=True)
    with pytest.raises(ModuleNotFoundError, match="missing_module"):
        app.task(name="first")(print)


@pytest.mark.slow
def test_a_group_is_restored_through_its_application(app: Celery) -> None:
    with Celery("other"), eager(app.scheduler):
        saved = app.GroupResult("saved", [app.AsyncResult("first")]).save()
        restored = app.GroupResult.restore("saved")
    assert restored == saved
    assert restored.app is saved.app is app


def test_unsupported_attributes_name_their_replacement(app: Celery) -> None:
    task = app.task(name="show")(print)
    for owner, names in (
        (app, ["bugreport"]),
        (task, ["backend", "push_request", "pop_request", "request_stack", "send_event"]),
        (app.AsyncResult("first"), ["backend", "args", "kwargs", "retries"]),
        (app.GroupResult("all"), ["backend"]),
    ):
        for name in names:
            with pytest.raises(AttributeError, match=f"{name} has no counterpart: use "):
                getattr(owner, name)
    task.backend = "the program's own attribute"
    assert task.backend == "the program's own attribute"


def test_inspect_refuses_arguments_that_it_cannot_honour(app: Celery) -> None:
    with pytest.raises(NotImplementedError, match="destination="):
        app.control.inspect(pattern="mail*")
    with pytest.raises(NotImplementedError, match="destination="):
        app.control.ping(pattern="mail*")
    with pytest.raises(NotImplementedError, match=r"app\.tasks"):
        app.control.inspect().registered("rate_limit")


@pytest.mark.parametrize("name", [None, "depot"])
def test_a_stored_errback_keeps_the_names_of_its_arguments(name: str | None) -> None:
    seen = []

    def old(request: Any, error: Any, traceback: Any, amount: int) -> None: ...

    def moved(request: Any, error: Any, traceback: Any, discount: int = 0, amount: int = 0) -> None:
        seen.append((discount, amount))

    def renamed(request: Any, error: Any, traceback: Any, cents: int) -> None:
        seen.append(cents)

    def release(function: Any) -> Any:
        return Celery("depot", quorate_application=name).task(name="regret", shared=False)(function)

    fields = decode(stored(release(old).s(50)))
    for function in moved, renamed:
        errback = signature(fields, app=release(function).app)
        assert call_with_details(errback, Request(), ValueError(), None)
    Celery("default")
    assert seen == ([(0, 50)] if name else [(0, 50), 50])
