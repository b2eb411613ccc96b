"""Tests that Celery programs behave the same on `quorate.celery`. Each program runs with both
libraries, if Celery is installed, and must give the results that are written here."""

from __future__ import annotations

import importlib
import random
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.policy import timing

Show = Callable[[Any], None]


@pytest.fixture(params=["quorate.celery", "celery"])
def lib(request: pytest.FixtureRequest) -> Iterator[SimpleNamespace]:
    """The modules of one of the two libraries, and an eager application."""
    top = pytest.importorskip(request.param)
    parts = ("exceptions", "signals", "schedules", "result")
    modules = {part: importlib.import_module(f"{request.param}.{part}") for part in parts}
    app = top.Celery("shop", broker="memory://", backend="cache+memory://")
    app.conf.task_always_eager = True
    yield SimpleNamespace(top=top, app=app, **modules)
    app.close()


def test_arguments_and_names(lib: SimpleNamespace) -> None:
    app = lib.app

    @app.task
    def add(x: int, y: int = 1) -> int:
        return x + y

    @app.task(name="mail.send", bind=True)
    def send(self: Any, to: str) -> Any:
        return self.name, to, self.request.called_directly, self.request.retries

    @lib.top.shared_task
    def double(x: int) -> int:
        return 2 * x

    assert add.name == double.name.replace("double", "add") == f"{__name__}.add"
    assert (add(2, 3), add.delay(4).get(), double(4), double.delay(5).get()) == (5, 5, 8, 10)
    assert send("ann") == ("mail.send", "ann", True, 0)
    assert send.apply_async(["ann"]).get() == ("mail.send", "ann", False, 0)
    assert send.name in app.tasks and app.tasks["mail.send"] == send
    assert repr(add.s(1, y=2)) == f"{__name__}.add(1, y=2)"
    result = add.apply_async((1, 2), task_id="order-7")
    assert (result.id, result.state, result.successful(), result.ready()) == (
        *("order-7", "SUCCESS"), True, True,
    )  # fmt: skip
    for args in ((), (1, 2, 3)):
        with pytest.raises(TypeError):
            add.delay(*args)
    with pytest.raises(lib.exceptions.NotRegistered):
        app.tasks["nobody"]


def test_canvases(lib: SimpleNamespace) -> None:
    app, (chain, group, chord) = lib.app, (lib.top.chain, lib.top.group, lib.top.chord)

    @app.task
    def plus(x: int, y: int) -> int:
        return x + y

    @app.task
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    pairs = [(n, n) for n in range(5)]
    for canvas, expected in (
        (plus.s(1, 1) | plus.s(2) | plus.s(4), 8),
        (chain(plus.s(1, 1), plus.si(5, 5), plus.s(1)), 11),
        (group(plus.s(*pair) for pair in pairs), [0, 2, 4, 6, 8]),
        (group(plus.s(*pair) for pair in pairs) | total.s(), 20),
        (chord([plus.s(*pair) for pair in pairs], total.s()), 20),
        (plus.s(1, 1) | group(plus.s(1), plus.s(2) | plus.s(3)), [3, 7]),
        (group(plus.s(1, 1), plus.s(2, 2)) | total.s() | plus.s(10), 16),
        (plus.chunks(pairs, 2), [[0, 2], [4, 6], [8]]),
        (plus.starmap(pairs), [0, 2, 4, 6, 8]),
        (total.map([[1, 2], [3]]), [3, 3]),
        (lib.top.signature(dict(plus.s(1, 1) | plus.s(2))), 4),
        (lib.top.signature(f"{__name__}.plus", args=(1, 2)), 3),
    ):
        assert canvas.apply_async().get() == expected, canvas
    assert plus.s(1).delay(2).get() == plus.s(1)(2) == 3
    assert (plus.s(2) | plus.s(3)).delay(1).get() == 6
    assert chord([plus.s(1, 1)])(total.s()).get() == 2


def test_retries(lib: SimpleNamespace) -> None:
    app, seen = lib.app, []

    @app.task(bind=True, max_retries=2)
    def pay(self: Any, sum_: int) -> int:
        seen.append((self.request.retries, sum_))
        try:
            raise ConnectionError("down")
        except ConnectionError as error:
            raise self.retry(exc=error, countdown=0, args=(sum_ + 1,)) from error

    @app.task(bind=True, max_retries=1)
    def plain(self: Any) -> None:
        seen.append(self.request.retries)
        self.retry(countdown=0)

    @app.task(autoretry_for=(OSError,), dont_autoretry_for=(FileNotFoundError,), max_retries=3,
              default_retry_delay=0)  # fmt: skip
    def read(kind: str) -> None:
        seen.append(kind)
        raise {"lost": FileNotFoundError, "busy": OSError, "bug": KeyError}[kind](kind)

    result = pay.delay(5)
    assert (result.state, seen) == ("FAILURE", [(0, 5), (1, 6), (2, 7)])
    with pytest.raises(ConnectionError, match="down"):
        result.get()
    assert isinstance(result.get(propagate=False), ConnectionError)
    seen.clear()
    with pytest.raises(lib.exceptions.MaxRetriesExceededError, match="Can't retry"):
        plain.delay().get()
    assert seen == [0, 1]
    seen.clear()
    for kind in ("lost", "busy", "bug"):
        assert read.delay(kind).failed()
    assert seen == ["lost", "busy", "busy", "busy", "busy", "bug"]
    with pytest.raises(OSError, match="busy"):  # called as a function it retries nothing
        read("busy")


def test_hooks_and_signals_in_their_order(lib: SimpleNamespace) -> None:
    app, seen = lib.app, []

    class Base(lib.app.Task):  # type: ignore[misc]
        def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
            seen.append("before_start")

        def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
            seen.append(("on_success", retval))

        def on_failure(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
            seen.append(("on_failure", repr(exc), "ZeroDivisionError" in einfo.traceback))

        def after_return(
            self, status: str, retval: Any, task_id: str, args: Any, kwargs: Any, einfo: Any
        ) -> None:
            seen.append(("after_return", status, *args))

        def __call__(self, *args: Any, **kwargs: Any) -> Any:
            seen.append("called")
            return self.run(*args, **kwargs)

    @app.task(base=Base)
    def divide(x: int, y: int) -> float:
        return x / y

    def hear(signal: Any, sender: Any, **told: Any) -> None:
        seen.append((getattr(signal, "name", ""), sender.name, told.get("state")))

    names = ("task_prerun", "task_postrun", "task_success", "task_failure")
    for name in names:
        getattr(lib.signals, name).connect(hear, sender=divide)
    divide.delay(4, 2)
    divide.delay(1, 0)
    for name in names:
        getattr(lib.signals, name).disconnect(hear, sender=divide)
    name = divide.name
    assert seen == [
        ("task_prerun", name, None), "before_start", "called",
        ("on_success", 2.0), ("task_success", name, None), ("after_return", "SUCCESS", 4, 2),
        ("task_postrun", name, "SUCCESS"),
        ("task_prerun", name, None), "before_start", "called",
        ("on_failure", "ZeroDivisionError('division by zero')", True),
        ("task_failure", name, None), ("after_return", "FAILURE", 1, 0),
        ("task_postrun", name, "FAILURE"),
    ]  # fmt: skip


def test_callbacks(lib: SimpleNamespace) -> None:
    app, seen = lib.app, []

    @app.task
    def divide_by(y: int) -> float:
        return 6 / y

    @app.task
    def note(*args: Any) -> None:
        seen.append(args)

    @app.task
    def by_id(task_id: str) -> None:
        seen.append(task_id)

    @app.task
    def by_error(request: Any, error: BaseException, trace: Any) -> None:
        seen.append((request.id, repr(error)))

    divide_by.apply_async((2,), link=[note.s("after"), note.si("alone")], link_error=by_id.s())
    assert seen == [(3.0, "after"), ("alone",)]
    seen.clear()
    for errback in (by_id.s(), by_error.s(), note.si("alone")):
        divide_by.apply_async((0,), task_id="a", link=note.s(), link_error=errback)
    assert seen == ["a", ("a", "ZeroDivisionError('division by zero')"), ("alone",)]


def test_models_as_arguments(lib: SimpleNamespace) -> None:
    pydantic = pytest.importorskip("pydantic")
    order = pydantic.create_model("Order", number=int)

    def confirm(order: Any, note: str = "") -> Any:
        return order.model_copy(update={"number": order.number + 1})

    confirm.__annotations__ = {"order": order | None, "note": str, "return": order}
    task = lib.app.task(pydantic=True)(confirm)
    assert task.delay({"number": 7}, note="x").get() == {"number": 8}
    with pytest.raises(pydantic.ValidationError):
        task.delay({"number": "seven"}).get()


ROUTES: list[Any] = [
    {"shop.mail.*": {"queue": "mail"}, "shop.*": {"queue": "shop"}},
    ([("shop.mail.*", {"queue": "mail"}), (re.compile("shop.+"), {"queue": "shop"})],),
    [{"shop.mail.send": "mail"}, lambda name, *more, **known: {"queue": name.split(".")[0]}],
]


@pytest.mark.parametrize("routes", ROUTES)
def test_tasks_go_to_the_same_queues(routes: Any) -> None:
    theirs = pytest.importorskip("celery")
    from quorate.celery import Celery
    from quorate.contrib.celery.routes import route_of

    apps = [made(set_as_current=False, task_routes=routes) for made in (theirs.Celery, Celery)]
    for name, queue in (("shop.mail.send", "mail"), ("shop.pay", "shop"), ("other", None)):
        found = apps[0].amqp.router.route({}, name, (), {})
        assert route_of(apps[1], name, (), {}, {}).get("queue", "celery") == found["queue"].name
        assert queue in (found["queue"].name, None)


def test_settings(lib: SimpleNamespace) -> None:
    class Old:
        CELERY_TASK_SERIALIZER = "json"
        CELERYBEAT_SCHEDULE: ClassVar = {"tick": {"task": "tick", "schedule": 5}}
        CELERY_ALWAYS_EAGER = True

    class Django:
        CELERY_TASK_TIME_LIMIT = 30
        CELERY_TIMEZONE = "Europe/Berlin"
        SECRET_KEY = "secret"

    app = lib.top.Celery("other", set_as_current=False)
    app.config_from_object(Old)
    assert app.conf.task_always_eager and app.conf.beat_schedule["tick"]["schedule"] == 5
    app = lib.top.Celery("other", set_as_current=False)
    app.config_from_object(Django, namespace="CELERY")
    app.conf.update(task_default_queue="mail", worker_concurrency=3)
    assert (app.conf.task_time_limit, app.conf["task_default_queue"]) == (30, "mail")
    assert (str(app.timezone), app.conf.worker_concurrency) == ("Europe/Berlin", 3)
    assert app.conf.task_acks_late is False


LINES: list[dict[str, Any]] = [
    {},
    {"minute": 0, "hour": "*/3,8-17"},
    {"minute": "*/10", "hour": "3,17,22", "day_of_week": "thu,fri"},
    {"minute": 0, "hour": 0, "day_of_week": "friday", "day_of_month": 13},
    {"minute": 0, "hour": 0, "day_of_month": "1-7,15-21", "day_of_week": [1, 2]},
    {"minute": 30, "hour": 2, "day_of_month": "11", "month_of_year": "*/3"},
    {"minute": "5-50/15", "day_of_week": 0},
]


@pytest.mark.parametrize("fields", LINES, ids=str)
def test_a_crontab_means_the_same_times(fields: dict[str, Any]) -> None:
    """From random start times, the next run is the same as in Celery."""
    theirs = pytest.importorskip("celery.schedules")
    from quorate.celery.schedules import crontab, timing_of

    options = timing_of(crontab(**fields), "UTC")
    plan = TimingPlan((Trigger(options["schedule"]),))
    chance = random.Random(7)
    for _ in range(10):
        now = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(minutes=chance.randrange(525_600))
        line = theirs.crontab(**fields, nowfun=lambda now=now: now)
        start, left, _ = line.remaining_delta(now, tz=UTC)
        found = timing.next_occurrence(plan, "tick", round(now.timestamp() * 1000), {})
        assert found is not None
        assert datetime.fromtimestamp(found.nominal_ms / 1000, UTC) == start + left


def test_a_crontab_handles_clock_changes_like_an_imported_one() -> None:
    from quorate.celery import Celery
    from quorate.celery.schedules import crontab
    from quorate.contrib.celery.beat import specs_of

    app = Celery("clocks", set_as_current=False, timezone="Europe/Berlin")
    app.conf.beat_schedule = {"night": {"task": "sweep", "schedule": crontab(30, 2)}}
    assert specs_of(app)[0].options["dst"] == {"gap": "shift", "overlap": "first"}


def test_what_has_no_counterpart_is_refused_where_it_is_written() -> None:
    from quorate.celery import Celery
    from quorate.celery.schedules import solar
    from quorate.contrib.celery.exceptions import ImproperlyConfigured
    from quorate.contrib.celery.signals import task_unknown

    app = Celery("other", set_as_current=False)

    def database() -> None:
        app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"

    def routing() -> None:
        app.task(routing_key="mail")(routing)

    for write, told in (
        (lambda: solar("sunset", 52, 13), "eta="),
        (lambda: app.conf.update(task_serializer="pickle"), "JSON"),
        (database, "quorate schedules import"),
        (lambda: app.conf.update(worker_pool="gevent"), "threads"),
        (routing, "queue="),
        (lambda: task_unknown.connect(print), "alert"),
    ):
        with pytest.raises(ImproperlyConfigured, match=re.escape(told)):
            write()
    with pytest.raises(AttributeError, match="quorate workers list"):
        app.control.inspect().reserved()
    with pytest.raises(AttributeError, match="quorate queues list"):
        app.connection().channel()


@pytest.mark.real
def test_one_import_redirects_celery_to_quorate() -> None:
    """The program runs in its own process, because Celery must not have been imported yet."""
    program = """
import quorate.celery.instead
import celery.exceptions
from celery import Celery, states
from celery.app.task import Task
from celery.signals import task_prerun
from kombu import Queue
import quorate.celery

assert Queue("mail", routing_key="mail.#").name == "mail"
assert Celery is quorate.celery.Celery and Task is quorate.celery.Task
assert quorate.celery.__spec__.name == quorate.celery.__name__
try:
    import celery.contrib.abortable
except ModuleNotFoundError as error:
    print(error)
try:
    import django_celery_beat
except ImportError as error:
    assert "quorate schedules import" in str(error)

import socket
from kombu.exceptions import OperationalError
silent = socket.socket()  # which does not listen
silent.bind(("127.0.0.1", 0))
app = Celery("shop")
app.scheduler = quorate.Scheduler(f"http://127.0.0.1:{silent.getsockname()[1]}", retry_seconds=0)
for ask in (lambda: app.send_task("f"), lambda: app.AsyncResult("7").state):
    try:
        ask()
    except OperationalError as error:
        assert isinstance(error, celery.exceptions.OperationalError)
    else:
        raise AssertionError
"""
    told = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert told.startswith("celery.contrib has no counterpart in quorate.celery; tests can use ")


def test_tests_may_replace_settings_and_methods(
    lib: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As the `settings` of pytest-django and `patch("shop.tasks.send.retry")` do."""
    kept = SimpleNamespace(SHOP_TIMEZONE="UTC")
    app = lib.top.Celery("shop")
    app.config_from_object(kept, namespace="SHOP")
    assert (app.conf.task_always_eager, app.conf.timezone) == (False, "UTC")
    with monkeypatch.context() as patches:
        patches.setattr(kept, "SHOP_TASK_ALWAYS_EAGER", True, raising=False)
        patches.setattr(kept, "SHOP_TIMEZONE", "Europe/Berlin")
        assert (app.conf.task_always_eager, app.conf.timezone) == (True, "Europe/Berlin")
    assert (app.conf.task_always_eager, app.conf.timezone) == (False, "UTC")

    @lib.top.shared_task(bind=True)
    def send(self: Any) -> Any:
        return self.retry()

    with monkeypatch.context() as patches:
        patches.setattr(send, "retry", lambda: "replaced")
        assert send() == "replaced"
    with pytest.raises(lib.exceptions.Retry):
        send()


@pytest.mark.parametrize("form", ["list", "generator", "single", "group of one"])
def test_changing_a_header_leaves_the_callers_signature_alone(
    lib: SimpleNamespace, form: str
) -> None:
    member, body, errback = map(lib.app.signature, ("member", "body", "errback"))
    headers = {"list": [member], "generator": (each for each in [member]), "single": member}
    canvas = lib.top.chord(headers[form], body) if form in headers else lib.top.group(member)
    for each in canvas.tasks:
        each.link_error(errback)
    assert [each.options for each in canvas.tasks] == [{"link_error": [errback]}]
    assert member.options == {}


@pytest.mark.parametrize("package", ["misspelt", "misspelt.orders", "json.misspelt.orders"])
def test_autodiscovery_reports_a_misspelt_package(lib: SimpleNamespace, package: str) -> None:
    with pytest.raises(ModuleNotFoundError, match="misspelt"):
        lib.app.autodiscover_tasks([package], force=True)


def test_autodiscovery_falls_back_to_the_parent_package(
    lib: SimpleNamespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "discovered").mkdir()
    (tmp_path / "discovered" / "tasks.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    lib.app.autodiscover_tasks(["discovered.OrdersConfig"], force=True)
    del sys.modules["discovered"]
    assert sys.modules.pop("discovered.tasks", None) is not None


def test_a_chain_shares_only_some_signatures_with_its_caller(lib: SimpleNamespace) -> None:
    chain, chord, group = lib.top.chain, lib.top.chord, lib.top.group
    calls: list[str] = []

    @lib.app.task(shared=False)
    def note(text: str) -> None:
        calls.append(text)

    cases: list[tuple[Callable[..., Any], str]] = [
        (lambda a, b, c: a | b, "ab"),
        (lambda a, b, c: a | b | c, "--c"),
        (lambda a, b, c: a | (b | c), "a--"),
        (lambda a, b, c: chain(a), "a"),
        (chain, "--c"),
        (lambda a, b, c: chain([a, b, c]), "--c"),
        (lambda a, b, c: chain(a, b | c), "---"),
        (lambda a, b, c: chain(a, b, c, app=lib.app), "abc"),
        (lambda a, b, c: chain(group(a, b), c), "abc"),
        (lambda a, b, c: chord([a], b) | c, "--c"),
        (lambda a, b, c: group(a, a) | b | c, "---c"),
    ]
    for number, (build, expected) in enumerate(cases):
        signatures = {name: note.si("-") for name in "abc"}
        canvas = build(*signatures.values())
        for name, each in signatures.items():
            each.args = (name,)
        calls.clear()
        canvas.apply()
        assert "".join(calls) == expected, number


def test_freezing_a_chain_gives_ids_to_the_signatures_that_it_shares(lib: SimpleNamespace) -> None:
    first, second, third = map(lib.app.signature, "abc")
    result = (first | second | third).freeze()
    assert (first.id, second.id, third.id) == (None, None, result.id)
    result = (first | second).freeze()
    assert (first.id, second.id) == (result.parent.id, result.id)


def test_an_eager_request_has_the_time_limits_of_its_task(lib: SimpleNamespace) -> None:
    lib.app.conf.task_time_limit = 50

    @lib.app.task(bind=True, soft_time_limit=40, shared=False)
    def limits(self: Any) -> Any:
        return self.request.timelimit, self.request.time_limit

    assert limits.delay().get() == ([50, 40], 50)


def test_a_subclass_of_the_application_sets_the_base_and_the_settings(lib: SimpleNamespace) -> None:
    class Base(lib.top.Task):
        @classmethod
        def settings(cls) -> Any:
            conf = cls.app.conf
            return cls._get_app().main, conf.timezone, hasattr(conf, "task_of_an_add_on")

    class Application(lib.top.Celery):
        task_cls = Base

        def on_configure(self) -> None:
            self.config_from_object({"timezone": "Asia/Tokyo"})

    app = Application("own", set_as_current=False)

    @app.task(shared=False)
    def task() -> None: ...

    assert task.settings() == ("own", "Asia/Tokyo", False)


def test_a_factory_sets_the_base_after_the_tasks_are_declared(lib: SimpleNamespace) -> None:
    app, tries = lib.app, [1, 0]

    @app.task(shared=False)
    def early() -> float:
        return 1 / tries.pop()

    @app.task(base=lib.top.Task, shared=False)
    def with_own_base() -> int:
        return 2

    class InContext(app.Task):
        autoretry_for = (ZeroDivisionError,)

        def __init__(self) -> None:
            self.context = "context"

        def __call__(self) -> Any:
            return self.context, self.run()

    app.Task = InContext
    assert (early.delay().get(), with_own_base.delay().get()) == (("context", 1), 2)
