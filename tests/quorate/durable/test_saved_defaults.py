"""Which defaults a job saves, and how they meet corrected payloads and corrected code."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from uuid import UUID, uuid4

import attrs
import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    RootModel,
    SecretStr,
    field_validator,
    model_validator,
    root_validator,
    validator,
)
from pydantic.alias_generators import to_camel

from quorate import Context, NonRetryable, RetryLater, Scheduler, SyncContext, TaskDefinitionError
from quorate.application.arguments.fixed_arguments import Past, SavedArguments, encode_fixed
from quorate.application.arguments.restored_values import Change
from quorate.cli import main
from quorate.clients import one_time_warnings
from quorate.testing import survives_interruptions
from tests.compare.programs.arguments.validated_defaults import PAYLOADS, Document, Voucher
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    one_time_warnings._warned.clear()
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def begin(shop: Shop, function: Any, payload: Any, **options: Any) -> None:
    await shop.add(function)
    shop.job = await shop.site.client.submit("order", payload, max_retries=0, **options)
    await asyncio.sleep(2)


async def journal(shop: Shop) -> str:
    answer = await shop.site.client.transport.request("GET", f"/v1/jobs/{shop.job.id}/steps")
    return json.dumps(json.loads(answer.body)["items"])


def failing(kind: Any, seen: list[Any], error: Exception | None = None) -> Any:
    async def order(payment: kind) -> None:
        seen.append(payment)
        raise error or ValueError("declined")

    return order


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Transfer(Camel):
    pay_on: date = Field(default_factory=date.today)
    bank_reference: UUID = Field(default_factory=uuid4)


class WrittenByAlias(Transfer):
    pay_on: date = Field(default_factory=date.today, serialization_alias="due")


class ReadByAlias(Transfer):
    pay_on: date = Field(
        default_factory=date.today, validation_alias=AliasChoices("due", AliasPath("terms", 0))
    )


class Migrated(Transfer):
    @model_validator(mode="before")
    @classmethod
    def renamed(cls, sent: Any) -> Any:
        return {"pay_on" if key == "due" else key: value for key, value in sent.items()}


class Payroll(Camel):
    by_person: RootModel[dict[int, list[Transfer]]]


@pytest.mark.parametrize("is_patched", [False, True])
@pytest.mark.parametrize(
    ("kind", "payload"),
    [
        (Transfer, '{"pay_on": "DAY"}'),
        (Transfer, '{"payOn": "DAY"}'),
        (WrittenByAlias, '{"pay_on": "DAY"}'),
        (ReadByAlias, '{"due": "DAY"}'),
        (ReadByAlias, '{"terms": ["DAY"]}'),
        (Migrated, '{"due": "DAY"}'),
        (Payroll, '{"by_person": {"7": [{"pay_on": "DAY"}]}}'),
    ],
)
async def test_a_corrected_field_wins_in_any_spelling(
    shop: Shop, kind: Any, payload: str, is_patched: bool
) -> None:
    seen: list[Any] = []
    order = failing(kind, seen, RetryLater(60) if is_patched else None)
    await begin(shop, order, json.loads(payload.replace("DAY", "2001-03-01")))
    # A job saves what a validator has supplied.
    assert ("2001-03-01" in await journal(shop)) == (kind is Migrated)
    corrected = json.loads(payload.replace("DAY", "2001-04-15"))
    if is_patched:
        await shop.jobs.change(shop.job.id, payload=corrected)
        await asyncio.sleep(80)
    else:
        await shop.retry(payload=corrected)
    first, second = [each.by_person.root[7][0] if kind is Payroll else each for each in seen]
    assert (first.pay_on, second.pay_on) == (date(2001, 3, 1), date(2001, 4, 15))
    assert first.bank_reference == second.bank_reference


async def test_a_replay_after_a_correction_keeps_the_correction(shop: Shop) -> None:
    async def order(payment: Transfer, ctx: Context) -> str:
        await shop.step("check")
        if payment.pay_on.year != 2001:
            raise NonRetryable("the payload is wrong")
        await shop.wait()
        return str(payment.pay_on)

    sent = {"bank_reference": uuid4()}
    await begin(shop, order, sent)
    await shop.retry(payload=sent | {"pay_on": "2001-04-15"}, keep_steps=True)
    await shop.send()
    assert await shop.job.result(timeout=1) == "2001-04-15"


def invoice_class(library: str, factor: int) -> Any:
    def compute(invoice: Any) -> Any:
        invoice.cents = int(invoice.euros * factor)
        invoice.label = f"{invoice.euros} for {invoice.reference}"
        return invoice

    @dataclass
    class Plain:
        euros: Decimal
        cents: int = 0
        label: str = ""
        reference: UUID = field(default_factory=uuid4)
        __post_init__ = compute

    @attrs.define
    class Attrs:
        euros: Decimal
        cents: int = 0
        label: str = ""
        reference: UUID = attrs.Factory(uuid4)
        __attrs_post_init__ = compute

    class Model(BaseModel, extra="forbid"):
        euros: Decimal
        cents: int = 0
        label: str = ""
        reference: UUID = Field(default_factory=uuid4, serialization_alias="Reference")
        computed = model_validator(mode="after")(compute)

    return {"dataclasses": Plain, "attrs": Attrs, "pydantic": Model}[library]


@pytest.mark.parametrize("library", ["dataclasses", "attrs", "pydantic"])
async def test_a_job_without_steps_gets_the_corrected_validator(shop: Shop, library: str) -> None:
    seen: list[Any] = []
    await begin(shop, failing(invoice_class(library, 1), seen), {"euros": 9.0})
    await shop.deploy(failing(invoice_class(library, 100), seen))
    await shop.retry()
    first, second = seen
    assert (first.cents, second.cents) == (9, 900)
    assert (first.reference, first.label) == (second.reference, second.label)
    await shop.retry()
    assert seen[2] == second


@pytest.mark.parametrize("has_parameter", [False, True])
async def test_a_job_with_steps_keeps_what_its_validator_computed(
    shop: Shop, has_parameter: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def release(kind: Any) -> Any:
        async def through_helper(payment: kind) -> int:
            await shop.wait()
            return payment.cents

        async def order(payment: kind, ctx: Context) -> int:
            return await through_helper(payment)

        return order if has_parameter else through_helper

    await begin(shop, release(invoice_class("dataclasses", 1)), {"euros": 9})
    await shop.deploy(release(invoice_class("dataclasses", 100)))
    await shop.send()
    assert await shop.job.result(timeout=1) == 9
    assert "save_defaults" not in caplog.text


@pytest.mark.parametrize("kind", PAYLOADS)
async def test_retries_get_the_arguments_of_the_first_attempt(shop: Shop, kind: Any) -> None:
    seen: list[Any] = []
    await begin(shop, failing(kind, seen), PAYLOADS[kind])
    saved = await journal(shop)
    await shop.retry()
    await shop.retry()
    assert [*map(repr, seen)] == [repr(seen[0])] * 3
    assert await journal(shop) == saved


async def test_a_retry_computes_fields_with_the_current_settings(shop: Shop) -> None:
    settings = SimpleNamespace(bucket="wrong")

    @dataclass
    class Upload:
        reference: UUID = field(default_factory=uuid4)
        path: str = ""

        def __post_init__(self) -> None:
            self.path = f"{settings.bucket}/{self.reference}"

    seen: list[Upload] = []
    await begin(shop, failing(Upload, seen), {})
    settings.bucket = "right"
    await shop.retry()
    assert "right/" not in await journal(shop)  # A job that often waits must not grow.
    assert seen[1].path == f"right/{seen[0].reference}"


@pytest.mark.parametrize("sizes", [[2, 2, 2], [2, 4, 4], [2, 4, 8]])
async def test_a_job_keeps_the_arguments_of_its_checkpoint(shop: Shop, sizes: list[int]) -> None:
    seen: list[Any] = []

    def release(size: int) -> Any:
        class Export(BaseModel):
            file_id: UUID = Field(default_factory=uuid4)
            page_size: int = size
            path: str = ""

            def model_post_init(self, context: Any) -> None:
                self.path = f"{size}/{self.file_id}"

        async def order(export: Export, ctx: Context, limit: int = size) -> None:
            seen.append(dict(export, limit=limit))
            if size >= sizes[-1]:
                ctx.checkpoint(len(seen))
            raise RetryLater(10)

        return order

    await begin(shop, release(2), {"export": {}})
    for size in (4, 8):
        await shop.deploy(release(size))
        await asyncio.sleep(9)
    file_id = seen[0]["file_id"]
    assert seen == [
        {"file_id": file_id, "page_size": size, "path": f"{size}/{file_id}", "limit": size}
        for size in sizes
    ]


async def test_a_dataclass_with_slots_keeps_its_constants(shop: Shop) -> None:
    def release(default: str) -> Any:
        @dataclass(slots=True)
        class Payment:
            currency: str = default

        async def order(payment: Payment, ctx: Context) -> str:
            await shop.wait()
            return payment.currency

        return order

    await begin(shop, release("EUR"), {"payment": {}})
    await shop.deploy(release("USD"))
    await shop.send()
    assert await shop.job.result(timeout=1) == "EUR"


async def test_a_computed_field_that_equals_its_default_stays_with_its_source(shop: Shop) -> None:
    seen: list[Any] = []

    @dataclass
    class Sample:
        number: int = field(default_factory=lambda: len(seen) + 1)
        trace: str = ""
        is_even: bool = False

        def __post_init__(self) -> None:
            self.trace = uuid4().hex  # Binding again cannot reproduce this.
            self.is_even = self.number % 2 == 0

    await begin(shop, failing(Sample, seen), {})
    await shop.retry()
    assert seen[1] == seen[0]


@pytest.mark.parametrize("kind", [Document, Voucher])
async def test_a_new_payload_keeps_an_id_and_its_derived_fields(shop: Shop, kind: Any) -> None:
    class Form(kind):
        amount: int

    seen: list[Form] = []
    await begin(shop, failing(Form, seen), {"amount": 1})
    await shop.retry(payload={"amount": 2})
    await shop.retry()
    assert [*map(dict, seen[1:])] == [dict(seen[0]) | {"amount": 2}] * 2


async def test_a_new_validator_that_changes_a_saved_id_has_no_effect(shop: Shop) -> None:
    class Prefixed(Document):
        @field_validator("id")
        @classmethod
        def prefixed(cls, text: str) -> str:
            return f"doc-{text}"

    seen: list[Document] = []
    await begin(shop, failing(Document, seen), {})
    await shop.deploy(failing(Prefixed, seen))
    await shop.retry()
    assert dict(seen[0]) == dict(seen[1])


async def test_a_changed_constant_reaches_the_fields_derived_from_it(shop: Shop) -> None:
    def upload_class(secret: str) -> Any:
        class Upload(Document):
            token: str = secret

            def model_post_init(self, context: Any) -> None:
                self.path = f"{self.token[:3]}/{self.id}"

        return Upload

    seen: list[Any] = []
    await begin(shop, failing(upload_class("old-token"), seen), {})
    await shop.deploy(failing(upload_class("new-token"), seen))
    await shop.retry()
    assert (seen[1].token, seen[1].path) == ("new-token", f"new/{seen[0].id}")
    assert "-token" not in await journal(shop)


async def test_an_aliased_field_is_saved_without_secrets_and_constants(shop: Shop) -> None:
    class Account(Transfer):
        password: SecretStr
        token: str = "hidden token"

    class Login(Camel):
        bank_account: Account

    seen: list[Login] = []
    await begin(shop, failing(Login, seen), {"bank_account": {"password": "hidden password"}})
    await shop.retry()
    assert seen[0] == seen[1]
    assert "hidden" not in await journal(shop)


class Line(Camel):
    unit_price: int
    line_id: UUID = Field(default_factory=uuid4)

    @field_validator("unit_price")
    @classmethod
    def doubled(cls, price: int) -> int:
        return price * 2


class Basket(Camel):
    first_line: Line


@pytest.mark.parametrize(
    ("is_durable", "has_new_payload", "price"),
    [(True, False, 900), (True, True, 18), (False, False, 900), (False, True, 18)],
)
def test_a_record_of_0_5_0_that_took_a_sent_field_for_a_default(
    is_durable: bool, has_new_payload: bool, price: int
) -> None:
    line_id = uuid4()
    change = Change(("payment", "firstLine"), {"unitPrice": 900, "lineId": str(line_id)}, True)
    past = Past(SavedArguments([change], "payment", is_complete=True), is_durable, has_new_payload)
    task = Scheduler(name="shop").task()(failing(Basket, []))
    bind = task.signature().bind
    for _ in range(2):
        fixed = task._fixer.fix(b'{"first_line": {"unit_price": 9}}', past, is_valid=True)
        line = bind(encode_fixed(fixed))["payment"].first_line
        assert (line.unit_price, line.line_id) == (price, line_id)
        past = Past(fixed.urgent, is_durable)


def test_a_new_payload_derives_fields_from_an_id_that_0_5_0_has_saved() -> None:
    saved = SavedArguments([Change(("payment", "id"), "first", True)], "payment", is_complete=True)
    task = Scheduler(name="shop").task()(failing(Document, []))
    bind = task.signature().bind
    fixed = task._fixer.fix(b'{"position": 2}', Past(saved, has_new_payload=True), is_valid=True)
    assert bind(encode_fixed(fixed))["payment"].path == "first.pdf"


def with_token(form: str, secret: str) -> Any:
    class Account(BaseModel):
        token: str = Field(default_factory=lambda: secret) if form == "factory" else secret

    async def in_field(account: Account, ctx: Context) -> str:
        await ctx.receive("first", timeout="1d")
        await ctx.receive("second", timeout="1d")
        return account.token

    def in_parameter(account: dict[str, str], ctx: SyncContext, token: str = secret) -> str:
        ctx.receive("first", timeout="1d")
        ctx.receive("second", timeout="1d")
        return token

    return in_parameter if form == "parameter" else in_field


async def token_after_deploy(shop: Shop, form: str, secret: str) -> Any:
    await shop.deploy(with_token(form, secret))
    await shop.send()
    await shop.send()
    return await shop.job.result(timeout=1)


@pytest.mark.parametrize("later", ["old-token", "new-token"])
@pytest.mark.parametrize("form", ["parameter", "field", "factory"])
async def test_a_changed_constant_gets_one_warning_without_values(
    shop: Shop, form: str, later: str, caplog: pytest.LogCaptureFixture
) -> None:
    await begin(shop, with_token(form, "old-token"), {"account": {}})
    assert await token_after_deploy(shop, form, later) == "old-token"
    assert caplog.text.count("`token`") == (form != "factory" and later == "new-token")
    assert "-token" not in caplog.text


@pytest.mark.parametrize("has_saved", [False, True])
@pytest.mark.parametrize("form", ["parameter", "field", "factory"])
async def test_without_save_defaults_the_code_decides(
    shop: Shop, form: str, has_saved: bool
) -> None:
    shop.options["save_defaults"] = has_saved
    await begin(shop, with_token(form, "old-token"), {"account": {}})
    shop.options["save_defaults"] = False
    assert await token_after_deploy(shop, form, "new-token") == "new-token"
    assert ("(arguments)" in await journal(shop)) == has_saved


async def test_without_save_defaults_a_factory_runs_for_each_attempt(shop: Shop) -> None:
    seen: list[Transfer] = []
    shop.options["save_defaults"] = False
    await begin(shop, failing(Transfer, seen), {})
    await shop.retry()
    assert seen[0].bank_reference != seen[1].bank_reference
    assert await journal(shop) == "[]"


@pytest.mark.parametrize("option", [None, True])
async def test_a_task_overrides_its_application_also_in_the_test_kit(option: bool | None) -> None:
    seen: set[UUID] = set()

    @Scheduler(name="kit", save_defaults=False).task(save_defaults=option)
    async def order(payment: Transfer, ctx: Context) -> None:
        seen.add(payment.bank_reference)
        await ctx.run("charge", str)

    await survives_interruptions(order, {})
    assert (len(seen) == 1) == bool(option)


def test_save_defaults_takes_a_bool() -> None:
    with pytest.raises(TaskDefinitionError, match="save_defaults must be True or False"):
        Scheduler(name="shop").task(save_defaults="no")(failing(int, []))
    with pytest.raises(TypeError, match="save_defaults must be True or False"):
        Scheduler(name="shop", save_defaults="no")


async def test_the_command_line_shows_no_saved_default(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    await begin(shop, with_token("parameter", "old-token"), {"account": {}})
    assert "old-token" in await journal(shop)
    for command in (["jobs", "steps"], ["jobs", "show"], ["jobs", "timeline"], ["why"]):
        for flags in ([], ["--json"]):
            argv = [*command, shop.job.id, "--nodes", shop.site.url, *flags]
            assert await asyncio.to_thread(main, argv) == 0
            assert "old-token" not in capsys.readouterr().out


async def test_a_deferred_job_can_be_replaced() -> None:
    seen: list[Transfer] = []
    async with open_shop() as shop:
        await begin(shop, failing(Transfer, seen, RetryLater(60)), {}, key="rent")
        await shop.jobs.change(shop.job.id, payload={"payOn": "2001-03-01"})
        payload = {"payOn": "2001-04-15"}
        await shop.site.client.submit("order", payload, key="rent", on_conflict="replace")
        await asyncio.sleep(80)
    assert seen[-1].pay_on == date(2001, 4, 15)


def order_with_reference(made_in: str) -> Any:
    class InInit(BaseModel):
        ref: str = ""

        def __init__(self, **fields: Any) -> None:
            super().__init__(**{"ref": str(uuid4()), **fields})

    class InValidator(BaseModel):
        ref: str = ""
        fill = validator("ref", always=True)(lambda ref: ref or str(uuid4()))

    class InRootValidator(BaseModel):
        ref: str = ""
        fill = root_validator(pre=True)(lambda cls, sent: {"ref": str(uuid4()), **sent})

    return {"init": InInit, "validator": InValidator, "root_validator": InRootValidator}[made_in]


@pytest.mark.filterwarnings("ignore:Pydantic V1 style")
@pytest.mark.parametrize("made_in", ["init", "validator", "root_validator"])
async def test_any_code_of_a_model_makes_its_value_once(shop: Shop, made_in: str) -> None:
    kind = order_with_reference(made_in)
    seen: list[str] = []

    async def order(payment: kind, ctx: Context) -> None:
        await ctx.run("before", seen.append, payment.ref)
        await ctx.sleep("pause", "5s")
        await ctx.run("after", seen.append, payment.ref)

    await begin(shop, order, {"payment": {}})
    await shop.job.result()
    before, after = seen
    assert before == after != ""
