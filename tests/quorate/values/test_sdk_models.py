"""A provider's SDK builds its pydantic models without validation. A step may return them."""

from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypeVar

import pytest

from quorate import Context, Scheduler
from quorate.application.durable.refused_results import Producer, is_usable, refusal_of
from quorate.application.durable.step_result_encoding import StepRefused
from quorate.application.result_checks import checked_result
from quorate.clients import payloads
from quorate.clients.values.codec import Codec
from quorate.clients.values.messages import checked_message
from quorate.errors import PayloadInvalid
from quorate.testing import ContextStub, run_task

pytest.importorskip("pydantic")
from pydantic import BaseModel, BeforeValidator, Field, RootModel, field_serializer
from typing_extensions import TypedDict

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
    return refusal_of(producer, Codec(annotation), value, StepRefused("refused"), None)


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
    assert "`dict[str, Any]`, and continue this job with `quorate jobs retry" in record.problem


def test_a_long_annotation_is_not_advised_in_part():
    value = {f"amount_{number}": Decimal(1) for number in range(50)}
    nested = 1
    for _ in range(50):
        nested = {"inner": nested}
    record, _ = refusal({**value, "nested": nested}, Any)
    assert "`->" not in record.problem


class Text(BaseModel):
    text: str = ""
    parsed_output: None = Field(default=None, exclude=True)
    details: dict[str, str] = Field(default={}, exclude=True)


class Reply(BaseModel):
    content: list[Text]


def reply(**fields):
    return Reply(content=[Text.model_construct(text="{}", **fields)])


@pytest.mark.parametrize("parsed", [Refund(amount=Decimal(1)), [1], {"a": 1}, Decimal(1)])
def test_an_excluded_field_that_arrives_as_none_is_refused(parsed):
    value = reply(parsed_output=parsed)
    text = payloads.encode_result(value)
    assert loss(value, Reply).path == ".content[0].parsed_output"
    with pytest.raises(PayloadInvalid, match="parsed_output"):
        check_result(Reply, value)
    with pytest.raises(PayloadInvalid, match="parsed_output"):
        checked_message(value, text)
    app = Scheduler(name="agent")

    @app.task()
    def judge(answer: Reply) -> None:
        pass

    with pytest.raises(PayloadInvalid, match="parsed_output"):
        judge.job(value)


def check_result(kind, value):
    checked_result(Codec(kind), value, payloads.encode_result(value), "the result", ContextStub)


def test_a_result_does_not_lose_an_excluded_field_without_a_type():
    class Answer(BaseModel):
        parsed_output: Any = Field(default=None, exclude=True)

    value = Answer(parsed_output=Refund(amount=Decimal(1)))
    with pytest.raises(PayloadInvalid, match="parsed_output"):
        check_result(Answer, value)


def test_a_record_does_not_become_the_default_of_an_excluded_field():
    assert loss(reply(details=Refund(amount=Decimal(1))), Reply).path == ".content[0].details"


def test_an_excluded_field_that_has_its_default_is_no_loss():
    assert loss(reply(parsed_output=None), Reply) is None


@pytest.mark.parametrize("annotation", [Reply, Message, Any])
def test_no_advice_leads_to_the_loss_of_an_excluded_field(annotation):
    record, _ = refusal(reply(parsed_output=Refund(amount=Decimal(1))), annotation)
    assert "the field `parsed_output`" in record.problem
    assert "`->" not in record.problem
    assert "return its `.model_dump" not in record.problem
    assert not record.allows_json


@pytest.mark.parametrize("written", [None, "hidden"])
def test_a_record_that_arrives_without_its_content_is_refused(written):
    class Holder(BaseModel):
        part: type(written)

        @field_serializer("part")
        def hide(self, _):
            return written

    assert loss(Holder.model_construct(part=Refund(amount=Decimal(1))), Holder).path == ".part"


def test_a_validator_may_ask_for_none():
    @dataclass
    class Form:
        age: Annotated[int | None, BeforeValidator(lambda age: age or None)]

    app = Scheduler(name="agent")

    @app.task()
    def register(form: Form) -> None:
        pass

    assert b'"age":[]' in bytes(register.job(Form(age=[])).payload)


def test_a_root_model_may_arrive_as_its_content():
    assert loss(RootModel[list[int]]([1]), list[int]) is None


def test_a_lazily_validated_iterable_gets_the_advice_to_annotate_plain_types():
    class Prompt(TypedDict):
        content: str | Iterable[Refund | Text]

    app = Scheduler(name="agent")

    @app.task()
    def ask(messages: list[Prompt]) -> None:
        pass

    with pytest.raises(PayloadInvalid, match=r"`list\[dict\[str, Any\]\]`"):
        ask.job([{"content": "hello"}])
