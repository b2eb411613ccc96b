"""Programs for `test_celery_canvas`, which runs each of them with Celery and with Quorate.

`python celery_canvas_programs.py LIBRARY` starts a worker with one thread, runs all programs and
prints their outcomes as JSON. One thread shows that no task waits for another one.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import logging
import os
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from typing import Any

LIBRARY = sys.argv[1] if __name__ == "__main__" else "quorate.celery"
SECONDS = 60  # No program needs this long.
lib = importlib.import_module(LIBRARY)
errors = importlib.import_module(f"{LIBRARY}.exceptions")
chain, chord, group = lib.chain, lib.chord, lib.group
app = lib.Celery(
    "programs",
    broker="memory://",
    backend="cache+memory://",
    broker_transport_options={"polling_interval": 0.005},
    timezone="America/New_York",
    task_default_queue="programs",
    task_queues={"programs": {}, "programs-slow": {"routing_key": "programs-slow"}},
    task_routes={"routed.*": {"queue": "programs"}, "routed.exactly": {"queue": "programs-slow"}},
    worker_pool="solo",
    set_as_current=__name__ == "__main__",
)
PROGRAMS: dict[str, tuple[Callable[[], Any], Any]] = {}
notes: list[Any] = []
noted = threading.Condition()
gate = threading.Semaphore(0)


def expect(outcome: Any) -> Callable[[Callable[[], Any]], None]:
    return lambda program: PROGRAMS.update({program.__name__: (program, outcome)})


def get(result: Any, **options: Any) -> Any:
    return result.get(timeout=SECONDS, interval=0.005, **options)


def raised(result: Any) -> str:
    try:
        return f"returned {get(result)}"
    except Exception as error:
        return type(error).__name__


def wait_for_notes(count: int) -> None:
    with noted:
        assert noted.wait_for(lambda: len(notes) >= count, SECONDS), notes


def settled(count: int = 0) -> list[Any]:
    """Waits for `count` notes and for the worker to drain its queue, then returns the notes."""
    wait_for_notes(count)
    for _ in range(3):
        get(add.delay(0, 0))
    return [*notes]


class Declined(Exception):
    def __init__(self, code: int, reason: str) -> None:
        super().__init__(code, reason)
        self.code = code


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def note(value: Any) -> Any:
    with noted:
        notes.append(value)
        noted.notify_all()
    return value


@app.task
def same(value: Any) -> Any:
    return value


@app.task
def broken(*args: Any) -> None:
    raise Declined(402, "no funds")


@app.task
def hold() -> None:
    note("held")
    assert gate.acquire(timeout=SECONDS)


@app.task(bind=True)
def call(self: Any, name: str, *args: Any) -> Any:
    """Runs a function of this module as a bound task."""
    return globals()[name](self, *args)


def decline(task: Any) -> None:
    task.update_state(state="DECLINED", meta={"text": "x" * 5000})
    raise errors.Ignore


@expect([[], "DECLINED", 5000, "PENDING"])
def ignore_stops_the_chain_and_the_callbacks() -> Any:
    result = chain(call.s("decline").set(link=note.si("link")), note.si("ship")).delay()
    return settled(), result.parent.state, len(result.parent.info["text"]), result.state


def stop_chain(task: Any) -> int:
    task.request.chain = None
    return 7


@expect([[7], 7, "PENDING"])
def clearing_the_chain_keeps_the_callbacks() -> Any:
    result = chain(call.s("stop_chain").set(link=note.s()), note.si("ship")).delay()
    return settled(1), get(result.parent), result.state


@expect([[True, ["member", "restore"], "ChordError"]] * 2)
def a_failed_header_calls_the_errback_once_after_all_members() -> Any:
    outcomes = []
    header, restore = [broken.s(), broken.s(), note.si("member")], note.si("restore")
    for canvas in (
        chord(header, note.si("body")).on_error(restore),
        chord(header, note.si("body").on_error(restore)),
    ):
        notes.clear()
        result = canvas.delay()
        # Celery raises whichever it sees first: the header's failure or that of the body.
        has_failed = raised(result) in ("Declined", "ChordError")
        outcomes.append([has_failed, settled(2), raised(app.AsyncResult(result.id))])
    return outcomes


@expect(["Declined", "FAILURE", "FAILURE"])
def later_steps_of_a_failed_chain_are_known_by_id() -> Any:
    result = chain(broken.s(), same.s(), same.s()).delay()
    error = raised(app.AsyncResult(result.id))
    settled()  # Celery stores the states of the chain's steps one after another.
    return error, app.AsyncResult(result.id).state, app.AsyncResult(result.parent.id).state


@app.task
def regret(request: Any, error: Any, traceback: str) -> None:
    note([request.args, error.code, "no funds" in traceback])


@expect([[402, "no funds"], 402, [[["order"], 402, True]]])
def an_exception_keeps_its_arguments() -> Any:
    error = get(broken.apply_async(["order"], link_error=regret.s()), propagate=False)
    return error.args, error.code, settled(1)


@expect(["TaskRevokedError", "TaskRevokedError", ["held"]])
def revoked_tasks_do_not_run() -> Any:
    steps = chain(hold.s(), note.si("last")).delay()
    wait_for_notes(1)
    single = note.apply_async(["single"], link_error=note.si("errback"))
    revoke(single.id, steps.id)
    gate.release()
    return raised(single), raised(app.AsyncResult(steps.id)), settled()


def hold_and_retry(task: Any) -> None:
    hold()
    raise task.retry(countdown=0)


@expect(["TaskRevokedError", ["held"]])
def a_revoked_task_does_not_retry() -> Any:
    result = call.delay("hold_and_retry")
    wait_for_notes(1)
    revoke(result.id)
    gate.release()
    return raised(result), settled()


def revoke(*task_ids: str) -> None:
    if LIBRARY == "celery":  # Its only thread is busy, so it would read the broadcast too late.
        for each in task_ids:
            importlib.import_module("celery.worker.state").revoked.add(each)
    else:
        app.control.revoke(task_ids)


def replace(task: Any, name: str, x: int) -> None:
    replacements = {
        "task": add.s(x, 1),
        "chain": add.s(x, 1) | add.s(1),
        "group": group(add.s(x, 1), add.s(x, 2)),
        "broken": broken.s() | same.s(),
    }
    raise task.replace(replacements[name])


@expect([[1, 2, 3, 4, 5, 6], 13, [2, [2, 3]], 3, "Declined", ["errback"]])
def a_replacement_takes_over_the_id_and_the_canvas() -> Any:
    replaced = call.delay("replace", "chain", 1)
    return (
        get(group(call.s("replace", "task", x) for x in range(6)).delay()),
        get((call.s("replace", "chain", 1) | add.s(10)).delay()),
        get(chord([call.s("replace", "task", 1), call.s("replace", "group", 1)])(same.s())),
        get(app.AsyncResult(replaced.id)),
        raised(call.s("replace", "broken", 1).on_error(note.si("errback")).delay()),
        settled(1),
    )


@expect([[2], [2, 4], [2, 4, 6], [2, [4, 6]], 3, [], [6, [4]], [[2, 4], [2, 4]]])
def shapes_of_results() -> Any:
    two, four, six = (add.si(n, n) for n in (1, 2, 3))
    return [
        get(canvas.delay())
        for canvas in (
            chord(two, same.s()),
            chord(two | four, same.s()),
            group(two, group(four, six)),
            group(two, two | group(four, six)),
            chain(two, group([add.s(1)]), same.s()),
            chord([], same.s()),
            two | group(six, chord([four], same.s())),
            group(two, four) | group(same.s(), same.s()),
        )
    ]


def retry_elsewhere(task: Any, text: str) -> Any:
    request = task.request
    if not request.retries:
        args = ["retry_elsewhere", "x" * 20_000]
        raise task.retry(args, countdown=0, queue="programs-slow", headers={"a": 1}, time_limit=50)
    return request.delivery_info["routing_key"], len(text), request.a, request.time_limit


@expect(["programs-slow", 20_000, 1, 50])
def a_retry_may_change_queue_arguments_and_options() -> Any:
    return get((call.s("retry_elsewhere", "") | same.s()).delay())


def retry_later(task: Any, options: dict[str, Any]) -> None:
    note(task.request.retries)
    raise task.retry(exc=Declined(503, "busy"), **options)


@expect([["RETRY", 503]] * 2)
def a_task_that_waits_for_its_retry_says_so() -> Any:
    both = ({"countdown": 3600}, {"countdown": 3600, "queue": "programs-slow"})
    results = [call.delay("retry_later", options) for options in both]
    settled(2)
    return [[each.state, each.info.code] for each in results]


@expect(["TaskRevokedError", [0], "TaskRevokedError"])
def an_expired_task_is_revoked() -> Any:
    past = datetime.now(UTC) - timedelta(hours=1)
    retried = call.delay("retry_later", {"countdown": 0, "expires": past})
    return raised(retried), settled(), raised(note.apply_async(["late"], expires=past))


def describe(task: Any) -> Any:
    request = task.request
    return request.tenant, request.parent_id, request.eta is not None, request.time_limit


def send_child(task: Any) -> str:
    options = {"headers": {"tenant": "red"}, "countdown": 0.01, "time_limit": 30}
    return str(call.apply_async(["describe"], **options).id)


@expect([["red", "parent", True, 30], 36])
def a_request_describes_its_task() -> Any:
    child_id = get(call.apply_async(["send_child"], task_id="parent"))
    return get(app.AsyncResult(child_id)), len(str(uuid.UUID(child_id)))


@expect(2)
def a_naive_eta_is_utc() -> Any:
    return get(add.apply_async((1, 1), eta=datetime.now(UTC).replace(tzinfo=None)))


class Careless(app.Task):  # type: ignore[name-defined, misc]
    def on_success(self, *args: Any) -> None:
        raise RuntimeError("in a hook")


@app.task(base=Careless)
def careless() -> int:
    return 1


@expect(2)
def an_exception_in_a_hook_does_not_fail_the_task() -> Any:
    return get((careless.s() | add.s(1)).delay())


class Curious(app.Task):  # type: ignore[name-defined, misc]
    def on_success(self, value: Any, task_id: str, *args: Any) -> None:
        result = app.AsyncResult(task_id)
        note([result.state, result.result, result.ready()])

    def on_failure(self, error: Any, task_id: str, *args: Any) -> None:
        result = app.AsyncResult(task_id)
        note([result.state, type(result.result).__name__, "Zero" in result.traceback])

    def on_retry(self, error: Any, task_id: str, *args: Any) -> None:
        note(app.AsyncResult(task_id).state)


@app.task(base=Curious, bind=True)
def curious(self: Any, x: int) -> float:
    if x and not self.request.retries:
        raise self.retry(countdown=0)
    return 1 / x


@expect([["FAILURE", "ZeroDivisionError", True], "RETRY", ["SUCCESS", 0.5, True]])
def hooks_see_the_final_state() -> Any:
    raised(curious.delay(0))
    get(curious.delay(2))
    return settled(3)


@expect([[], [], [], 2, 2, 2, 2])
def an_empty_group_passes_a_list_only_after_a_single_task() -> Any:
    two, nothing = add.s(1, 1), group([])
    return [
        get(canvas.delay())
        for canvas in (
            two | nothing | same.s(),
            two | nothing | nothing | same.s(),
            two | nothing | (same.s() | same.s()),
            two | nothing,
            two | same.s() | nothing | same.s(),
            chain(two, nothing, same.s()),
            chain(two, nothing) | same.s(),
        )
    ]


@app.task(bind=True)
def own_group(self: Any, *args: Any) -> Any:
    return note(self.request.group)


@expect([[0, 0], [0, 0], [0, 0, 0, None], [0, 0, 0]])
def a_body_has_the_group_of_its_header() -> Any:
    """Equal numbers stand for equal groups."""
    outcomes, each = [], own_group.s
    for canvas in (
        chord([each()], each()),
        add.s(1, 1) | chord([each()], each()),
        chain(add.s(1, 1), chord([each(), each()], each() | each())),
        add.s(1, 1) | group(each(), each()) | each(),
    ):
        notes.clear()
        get(canvas.delay())
        outcomes.append([found and notes.index(found) for found in notes])
    return outcomes


@expect([["PENDING", "PENDING"], 4, [2]])
def results_can_be_forgotten_and_groups_saved() -> Any:
    result = add.delay(1, 1)
    get(result)
    result.forget()
    states = result.state, app.AsyncResult(result.id).state
    add.apply_async((2, 2), task_id=result.id)
    saved = group([add.s(1, 1)]).delay()
    saved.save()
    return states, get(app.AsyncResult(result.id)), get(type(saved).restore(saved.id, app=app))


def send_mails(task: Any, mails: list[str]) -> None:
    failed = [""]  # Every retry gets this same list.
    for failed[0] in mails:
        if task.request.retries:
            note([failed[0], task.request.retries, task.request.locale])
        else:
            task.retry(["send_mails", failed], countdown=0, throw=False)


@expect([[mail, 1, "de"] for mail in "abcde"])
def every_retry_of_a_run_is_sent() -> Any:
    call.apply_async(("send_mails", [*"abcde"]), headers={"locale": "de"})
    return sorted(settled(5))


def catch_the_retry(task: Any, then: str) -> None:
    if task.request.retries:
        note(then)
        return
    with suppress(Exception):
        task.retry(countdown=0)
    if then != "return":
        raise errors.Ignore if then == "ignore" else KeyError


@expect(["fail", "ignore", "return"])
def a_caught_retry_is_sent() -> Any:
    for then in ("fail", "ignore", "return"):
        call.delay("catch_the_retry", then)
    return sorted(settled(3))


class RetriesInHooks(lib.Task):
    def on_failure(self, *details: Any) -> None:
        if not self.request.retries:
            self.retry(countdown=0, throw=False)

    on_success = on_failure


@app.task(base=RetriesInHooks)
def invert(number: int) -> float:
    return 1 / note(number)


@expect([0, 0, 1, 1])
def hooks_can_retry() -> Any:
    invert.delay(0), invert.delay(1)
    return sorted(settled(4))


def work_off(task: Any, todo: list[str]) -> None:
    while todo:
        if todo[0] == "c" and not task.request.retries:
            raise task.retry(args=["work_off", todo], countdown=0)
        note(todo.pop(0))


def turn_pages(task: Any, cursor: dict[str, int]) -> int:
    cursor["page"] += 1
    if cursor["page"] < 3:
        raise task.retry(countdown=0)
    return task.request.retries


@expect([[*"abcd"], 2])
def a_retry_gets_arguments_that_were_changed_in_place() -> Any:
    get(call.delay("work_off", [*"abcd"]))
    return settled(), get(call.delay("turn_pages", {"page": 0}))


@expect([["datetime", "2026-01-02"], ["date", "2026-01-02"]])
def subclasses_of_dates_arrive_as_dates() -> Any:
    values = [get(same.delay(type("Own", (kind,), {})(2026, 1, 2))) for kind in (datetime, date)]
    return [[type(value).__name__, str(value)[:10]] for value in values]


def read_locale(task: Any) -> Any:
    request = task.request
    return getattr(request, "locale", "en"), request.get("locale", "en"), request.shadow


@expect([["en", "en", None], ["de", "de", None]])
def a_missing_header_is_no_attribute() -> Any:
    return [get(call.apply_async(["read_locale"], headers=each)) for each in ({}, {"locale": "de"})]


@app.task(bind=True, name="routed.exactly")
def own_queue(self: Any) -> str:
    return self.request.delivery_info["routing_key"]


@expect("programs-slow")
def an_exact_route_beats_an_earlier_pattern() -> Any:
    return get(own_queue.delay())


@expect("celery.task")
def task_loggers_share_a_parent() -> Any:
    return importlib.import_module(f"{LIBRARY}.utils.log").get_task_logger("shop.mail").parent.name


@contextmanager
def worker() -> Iterator[None]:
    if LIBRARY == "celery":
        from celery.contrib.testing.worker import start_worker

        with start_worker(app, perform_ping_check=False, shutdown_timeout=SECONDS):
            yield
        return
    from quorate import Worker

    running = Worker(app, queues=["programs", "programs-slow"], slots=1)
    threading.Thread(target=asyncio.run, args=[running.run()], daemon=True).start()
    yield


def main() -> None:
    logging.disable(logging.CRITICAL)
    outcomes = {}
    with worker():
        for name, (program, _) in PROGRAMS.items():
            notes.clear()
            try:
                outcomes[name] = program()
            except Exception as error:
                outcomes[name] = repr(error)
        print(json.dumps(outcomes), file=sys.__stdout__, flush=True)
        os._exit(0)  # An orderly stop of either worker takes seconds.


if __name__ == "__main__":
    main()
