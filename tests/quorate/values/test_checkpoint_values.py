"""A job resumes from the checkpoint that it has saved, or is told that it cannot."""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from ipaddress import IPv4Address
from typing import Any

import pytest

from quorate import Context, JobFailed, NonRetryable, Scheduler
from quorate.errors import PayloadInvalid
from quorate.testing import ContextStub, eager


class Row:
    """Like the object of an ORM, it has no JSON."""

    def __init__(self, number: int) -> None:
        self.number = number


class ShownRow(Row):
    def __repr__(self) -> str:
        return f"<Row {self.number}>"


@dataclass
class User:
    number: int


def visit(ctx: Context, items: Iterable[Any], count: int = 1_000) -> list[Any]:
    """Returns the items of an attempt that fails after `count` of them."""
    seen: list[Any] = []
    with suppress(ConnectionError), ctx.step("visit") as step:
        for item in step.rest(items):
            if len(seen) == count:
                raise ConnectionError
            seen.append(item)
    return seen


def after_two(items: Iterable[Any]) -> Context:
    first = ContextStub()
    visit(first, items, 2)
    return ContextStub(attempt=2, after=first)


def test_a_job_whose_items_have_shifted_fails_without_a_retry() -> None:
    app, reminded, attempts = Scheduler(name="shop"), list[int](), list[int]()

    @app.task()
    def remind(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        with ctx.step("remind") as step:
            for user in step.rest([user for user in range(50) if user not in reminded]):
                if user == 20 and ctx.attempt == 1:
                    raise ConnectionError
                reminded.append(user)

    with eager(app), pytest.raises(JobFailed, match="item 20 is not the one"):
        remind.submit_sync().result()
    assert (reminded, attempts) == ([*range(20)], [1, 2])


@pytest.mark.parametrize("make", [int, str, User, ShownRow, lambda n: {"id": n, "tags": {"a"}}])
def test_items_resume_only_at_their_position(make: Callable[[int], Any]) -> None:
    def items(*numbers: int) -> Iterable[Any]:
        return map(make, numbers)

    assert len(visit(after_two(items(1, 2, 3)), items(1, 2, 3, 4))) == 2
    for changed in ((3, 4, 5), (3,), (), (0, 1, 2, 3)):
        with pytest.raises(NonRetryable, match="item 2 is not the one"):
            visit(after_two(items(1, 2, 3)), items(*changed))


def test_the_loop_may_change_its_item() -> None:
    first = ContextStub()
    step = first.step("visit")
    for user in step.rest([{"id": 1}, {"id": 2}]):
        user["sent"] = True
    assert visit(ContextStub(after=first), [{"id": 1}, {"id": 2}, {"id": 3}]) == [{"id": 3}]


def test_items_that_cannot_be_recognised_do_not_resume() -> None:
    rows = [*map(Row, range(4))]
    assert visit(ContextStub(), rows) == rows
    with pytest.raises(NonRetryable, match="cannot recognise a Row"):
        visit(after_two(rows), rows)


def test_a_cursor_without_an_item_counts_positions() -> None:
    stored = Context(1, 2, "visit", checkpoint=b'{"steps":{"visit":{"cursor":2}}}')
    assert visit(stored, "abcd") == ["c", "d"]
    moved = after_two("abcd")
    moved.step("visit").cursor = 3
    assert visit(moved, "abcd") == ["d"]


def save_state(ctx: Context, value: Any) -> None:
    ctx.checkpoint(value)


def save_cursor(ctx: Context, value: Any) -> None:
    ctx.step("part").cursor = value


def save_result(ctx: Context, value: Any) -> None:
    with ctx.step("part") as step:
        step.result = value


@pytest.mark.parametrize("save", [save_state, save_cursor, save_result])
@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ({IPv4Address(7): True}, "has IPv4Address keys, which arrive as str. Use str keys"),
        ({"a": OrderedDict(b=1)}, r"at `\$.a` is sent as OrderedDict .* dict\(value.items\(\)\)"),
        ((date(2027, 1, 5), IPv4Address(7)), r"at `\$\[1\]` is sent as IPv4Address"),
    ],
)
def test_a_checkpoint_that_would_change_is_refused(save: Any, value: Any, problem: str) -> None:
    first = ContextStub()
    first.checkpoint({"page": [1]})
    with pytest.raises(PayloadInvalid, match=problem) as refusal:
        save(first, value)
    assert "nnotat" not in str(refusal.value)
    second = ContextStub(after=first)
    assert (second.last_checkpoint, second.step("part").is_done) == ({"page": [1]}, False)


def test_a_refused_checkpoint_repeats_no_effect() -> None:
    app, sent = Scheduler(name="shop"), list[int]()

    @app.task()
    def send(ctx: Context) -> None:
        sent.append(7)
        ctx.checkpoint({IPv4Address(7): True})

    with eager(app), pytest.raises(JobFailed, match="IPv4Address keys"):
        send.submit_sync().result()
    assert sent == [7]
