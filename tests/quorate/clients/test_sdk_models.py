"""A provider's SDK builds its pydantic models without validation. A step may return them."""

from decimal import Decimal
from typing import Any, Generic, Literal, TypeVar

import pytest

from quorate import Context, Scheduler
from quorate.application.durable.refused_results import Producer, is_usable, refusal_of
from quorate.application.durable.step_result_encoding import StepRefused
from quorate.clients import payloads
from quorate.clients.values.codec import Codec
from quorate.testing import run_task

pytest.importorskip("pydantic")
from pydantic import BaseModel

Content = TypeVar("Content")
Format = TypeVar("Format")


class Refund(BaseModel):
    amount: Decimal


class Message(BaseModel, extra="allow"):
    reason: Literal["stop"] = "stop"
    refusal: str | None = None


class Parsed(Message, Generic[Content]):
    parsed: Content | None = None


class Completion(BaseModel, Generic[Content]):
    messages: list[Parsed[Content]]


def with_extra(extra):
    return Message.model_construct({"reason"}, reason="stop", vendor=extra)


def completion(parsed):
    return Completion[Format].model_construct(messages=[Parsed[Format](parsed=parsed)])


def loss(value, annotation):
    return Codec(annotation).preserve(value, payloads.encode_result(value))[1]


def refusal(value, annotation):
    producer = Producer(b'"model"', "step", "model")
    return refusal_of(producer, Codec(annotation), value, StepRefused("refused"))


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (with_extra({"a": 1}), Message),
        (completion(Refund(amount=Decimal("1.50"))), Completion[Refund]),
        (completion(None), Completion),
        (completion(None), Completion[None]),
        (Parsed[int](parsed=1), Parsed),
    ],
)
async def test_a_step_returns_the_model_with_all_its_fields(value, annotation):
    app = Scheduler(name="agent")
    received = []

    async def call_model() -> annotation:
        return value

    @app.task()
    async def agent(ctx: Context) -> None:
        received.append(await ctx.run("model", call_model))

    await run_task(agent)
    assert received[-1] == value
    assert received[-1].model_dump(exclude_unset=True) == value.model_dump(exclude_unset=True)


@pytest.mark.parametrize(
    ("value", "annotation", "path"),
    [
        (with_extra(Decimal(1)), Message, ".vendor"),
        (completion(Refund(amount=Decimal(1))), Completion, ".messages[0].parsed"),
        (completion({"amount": "1"}), Completion[Refund], ".messages[0].parsed"),
        (Parsed[Decimal](parsed=Decimal(1)), Parsed[str], ".parsed"),
        (Parsed[bytes](parsed=b"text"), Parsed[str], ".parsed"),
        (Parsed[Format](), Message, ""),
    ],
)
def test_a_part_that_would_change_is_refused(value, annotation, path):
    assert loss(value, annotation).path == path


def test_the_advised_annotation_has_no_type_variable_and_continues_the_job():
    record, text = refusal([Parsed[Format](parsed="text")], list[Message])
    assert "`-> list[Parsed]`" in record.problem
    assert is_usable(record, Codec(list[Parsed]), text)
    assert not is_usable(record, Codec(list[Message]), text)


def test_the_advice_names_a_generic_model_without_its_type_variable():
    assert loss(Parsed[Format](), Message).fix.startswith("Name Parsed in the type annotation")


def test_a_model_that_no_annotation_restores_gets_the_advice_to_dump_it():
    record, _ = refusal(Message.model_construct(reason="new"), Message)
    assert '`.model_dump(mode="json")`' in record.problem


def test_the_message_says_that_an_annotation_with_any_does_not_continue_the_job():
    record, text = refusal(Message.model_construct(reason="new"), Message)
    assert not is_usable(record, Codec(dict[str, Any]), text)
    assert "An annotation with `Any` does not continue the job by itself" in record.problem


def test_a_long_annotation_is_not_advised_in_part():
    value = {f"amount_{number}": Decimal(1) for number in range(50)}
    nested = 1
    for _ in range(50):
        nested = {"inner": nested}
    record, _ = refusal({**value, "nested": nested}, Any)
    assert "`->" not in record.problem
