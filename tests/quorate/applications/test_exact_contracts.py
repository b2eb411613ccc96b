"""Versions are compared by the JSON that travels: aliases, numbers and serialized results."""

import asyncio
import json
from dataclasses import make_dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, BaseModel, Field, PlainSerializer, computed_field, create_model
from pydantic.alias_generators import to_camel

from cluster.actors.applications.call_comparison import (
    call_problem,
    may_misread_result,
    written_result,
)
from quorate import Conflict
from quorate.application.arguments.argument_fit import fit_of_stored
from quorate.application.manifest import manifest_of
from quorate.clients.values.markers import UNSET_FIELDS
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.testing import ContextStub
from quorate.wire.applications import (
    AnnounceRequest,
    DeclaredTaskRequest,
    DeployRequest,
    without_exact_contracts,
)
from quorate.wire.contracts import Contract
from tests.quorate.application_site import Site, site
from tests.quorate.applications.contract_tasks import declare, model, offline, problem_of, taking

__all__ = ["site"]  # a fixture


def echoing(kind: Any) -> Any:
    function = taking(kind)
    function.__annotations__["return"] = kind
    return function


def declared(kind: Any) -> DeclaredTaskRequest:
    return manifest_of(offline(echoing(kind)).app, None).tasks["work"]


def purge(alias: Any = None, **config: Any) -> Any:
    field = Field(False, validation_alias=alias) if alias else False
    return create_model("Purge", dry_run=(bool, field), __config__=config)


def purge_dataclass(alias: str) -> Any:
    @pydantic.dataclasses.dataclass
    class Purge:
        dry_run: bool = Field(False, alias=alias)

    return Purge


@pytest.mark.parametrize(
    ("old", "new", "fits"),
    [
        (purge("dryRun"), purge("dry"), False),
        (purge(alias_generator=to_camel), purge(), False),
        (purge_dataclass("dryRun"), purge_dataclass("dry"), False),
        (purge("dryRun"), purge(AliasChoices("dry", "dryRun")), True),
        (purge("dryRun"), purge(alias_generator=to_camel), True),
    ],
)
def test_an_alias_is_part_of_a_contract(old: Any, new: Any, fits: bool) -> None:
    contract = offline(taking(old))._contract.assigned
    assert (
        not fit_of_stored(offline(taking(new)), b'{"dryRun":true}', contract, "").problem
    ) == fits
    assert not problem_of(old, new, old(dryRun=True))  # The SDK sends the field's name.
    assert not may_misread_result(declared(new), declared(old))
    for before in (declared(old), msgspec.structs.replace(declared(old), exact=None)):
        assert (not call_problem(declared(new), before)) == fits


@pytest.mark.parametrize(
    ("base", "start"), [(Enum, 0), (IntEnum, 0), (IntEnum, -3), (Enum, 1), (Flag, 1), (IntFlag, 1)]
)
@pytest.mark.parametrize("before", ["a b", "a b c"])
@pytest.mark.parametrize(
    ("after", "fits"), [("a x b c", False), ("b a c", False), ("a b c d", True), ("a x c", True)]
)
def test_a_member_keeps_its_number(
    base: Any, start: int, before: str, after: str, fits: bool
) -> None:
    old = base("State", before, start=start)
    new = base("State", after, start=start)
    value = old.a | old.b if issubclass(base, Flag) else old.b
    assert (not problem_of(list[old | None], list[new | None], [value])) == fits
    assert (not call_problem(declared(new), declared(old))) == fits
    assert (not may_misread_result(declared(new), declared(old))) == fits


def test_a_number_under_an_alias_keeps_its_meaning() -> None:
    old, new = (
        offline(
            taking(model("Order", [("state", Enum("State", names, start=0), Field(alias="s"))]))
        )
        for names in ("a b", "a x b")
    )
    assert fit_of_stored(new, b'{"s":1}', old._contract.assigned, "").problem
    assert not fit_of_stored(new, b'{"s":0}', old._contract.assigned, "").problem


def test_a_huge_enum_does_not_displace_the_fields_of_a_contract() -> None:
    huge = Enum("Huge", [f"member{number}" for number in range(300)], start=0)
    contract = offline(taking(model("Order", [("code", huge)])))._contract
    assert Contract.parse(contract.text).shapes == contract.basic.shapes != ""


UNION = make_dataclass("Charge", [("cents", int)]) | make_dataclass("Refund", [("order", int)])


def beside_union(*fields: Any) -> Any:
    return make_dataclass("Entry", [("item", UNION), *fields])


@pytest.mark.parametrize(
    ("old", "new", "fits"),
    [
        (Annotated[int, Field(gt=0)], Annotated[int, Field(ge=0)], True),
        (Annotated[int, Field(ge=0)], Annotated[int, Field(gt=0)], False),
        (Annotated[int, Field(gt=0)], Annotated[int, Field(ge=1)], True),
        (Annotated[float, Field(gt=0)], Annotated[float, Field(ge=1)], False),
        (Annotated[float, Field(lt=5)], Annotated[float, Field(le=5)], True),
        (Annotated[float, Field(le=5)], Annotated[float, Field(lt=5)], False),
        (Annotated[Decimal, Field(max_digits=5)], Annotated[Decimal, Field(max_digits=6)], True),
        (Annotated[Decimal, Field(max_digits=5)], Annotated[Decimal, Field(max_digits=4)], False),
        (beside_union(), beside_union(("note", str)), False),
        (beside_union(), beside_union(("note", str, "")), True),
    ],
)
def test_bounds_and_required_fields(old: Any, new: Any, fits: bool) -> None:
    assert (not call_problem(declared(new), declared(old))) == fits


Seconds = Annotated[datetime, PlainSerializer(datetime.timestamp, return_type=float)]


class Receipt(BaseModel):
    at: datetime = datetime(2030, 1, 1, tzinfo=UTC)
    file: Path = Path("receipt.pdf")
    price: Decimal = Decimal(1)


class WithTotal(Receipt):
    @computed_field
    def total(self) -> int:
        return 5


class InSeconds(Receipt):
    at: Seconds = Receipt().at


class Unannotated(Receipt):
    at: Annotated[datetime, PlainSerializer(lambda at: at.timestamp())] = Receipt().at


class Configured(Receipt, ser_json_temporal="seconds"):
    pass


class Excluding(Receipt):
    price: Decimal = Field(Decimal(1), exclude=True)


class ByAlias(WithTotal, alias_generator=str.upper, serialize_by_alias=True):
    pass


@pytest.mark.parametrize(
    "kind", [Receipt, WithTotal, InSeconds, Unannotated, Configured, Excluding, ByAlias]
)
def test_the_schema_of_a_result_describes_what_is_written(kind: Any) -> None:
    jsonschema = pytest.importorskip("jsonschema", reason="pip install --group contract")
    outer = make_dataclass("Outer", [("receipts", list[kind])])
    for annotation, value in (kind, kind()), (outer, outer([kind()])):
        written = json.loads(offline(echoing(annotation))._encode_result(value, ContextStub()))
        schema = json.loads(bytes(written_result(declared(annotation))))
        jsonschema.validate(written, schema)
        assert {*schema["properties"]} == {*written} - {UNSET_FIELDS}


@pytest.mark.parametrize(
    ("old", "new", "fits"),
    [
        (Receipt, WithTotal, True),
        (WithTotal, Receipt, False),
        *((Receipt, each, False) for each in (InSeconds, Unannotated, Configured, Excluding)),
        (InSeconds, Receipt, False),
        (Unannotated, Unannotated, True),
    ],
)
def test_results_are_compared_as_they_are_written(old: Any, new: Any, fits: bool) -> None:
    assert may_misread_result(declared(list[new]), declared(list[old])) != fits


@pytest.mark.parametrize(
    ("old", "new", "payload"),
    [
        (purge("dryRun"), purge(), {"dryRun": True}),
        (Enum("State", "a b", start=0), Enum("State", "b a", start=0), 1),
    ],
)
async def test_a_job_waits_although_its_digest_is_unchanged(
    site: Site, old: Any, new: Any, payload: Any
) -> None:
    before, after = (declare(site.app(), taking(kind)).app for kind in (old, new))
    await deploy(before, site.client, release="v1")
    job = await site.client.submit("work", payload)
    plan = await plan_deploy(after, site.client, release="v2")
    assert [each.detail for each in plan.changes] == ["parameter types"]
    assert [each.id for each in plan.findings] == ["arguments:work"]
    assert [each.id for each in plan.strict_findings] == ["callers:work"]
    await deploy(after, site.client, release="v2", let_wait=True)
    await site.start(after, release="v2")
    await asyncio.sleep(5)
    assert (await site.client.jobs.get(job.id)).status == "pending"
    assert (await site.client.apps.get("shop")).releases[1].needed_by
    await site.start(before, release="v1")
    assert await job.result(10) in ({"dry_run": True}, 1)


class AsText(Receipt):
    at: Annotated[datetime, PlainSerializer(datetime.isoformat, return_type=str)] = Receipt().at


@pytest.mark.parametrize(
    ("old", "new", "finding", "note"),
    [
        (Receipt, Unannotated, "results", "return annotation"),
        (Unannotated, Receipt, "results", "return annotation"),
        (AsText, Receipt, "results", "serialized"),
        (WithTotal, Receipt, "results", "serialized"),
        (purge("dryRun"), purge(), "callers", "calls of work"),
    ],
)
async def test_only_a_strict_deploy_stops_for_an_alias_or_a_serializer(
    site: Site, old: Any, new: Any, finding: str, note: str
) -> None:
    before, after = (declare(site.app(), echoing(kind)).app for kind in (old, new))
    await deploy(before, site.client, release="v1")
    with pytest.raises(Conflict, match=f"accepted: {finding}:work"):
        await deploy(after, site.client, release="v2")
    assert note in " ".join((await plan_deploy(after, site.client)).notes)
    await deploy(after, site.client, release="v2", strict=False)


EVERYTHING = tuple[purge("dryRun"), Flag("Right", "a b c"), beside_union(), InSeconds]


@pytest.mark.parametrize("release", ["v1", None])
async def test_a_version_stored_without_exact_contracts_is_the_same_version(
    site: Site, release: str | None
) -> None:
    app = declare(site.app(), echoing(EVERYTHING)).app
    manifest = manifest_of(app, release)
    await site.client.apps._deploy("shop", DeployRequest(without_exact_contracts(manifest)))
    answer = await site.client.apps._announce("shop", AnnounceRequest(manifest))
    assert answer.is_current and not answer.warnings
    plan = await plan_deploy(app, site.client, release="v2")
    assert not plan.changes and not plan.findings and not plan.strict_findings
