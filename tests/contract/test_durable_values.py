"""The OpenAPI document describes the values that workers of durable functions exchange."""

from typing import get_args

import pytest
from msgspec import Raw, json

from cluster.api.durable.steps import routes
from cluster.api.openapi import build_document
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    split_outcome,
)
from quorate.application.durable.function_attempt import CAPACITY_CODES
from quorate.application.durable.recorded_cancels_and_timeouts import SavedInterruption
from quorate.application.durable.saved_errors import encode_error
from quorate.application.durable.step_store_interface import JOB_LOST_CODES
from quorate.wire.durable import MOVE_CODES, REPLAY_DIVERGED, Kind, Move
from quorate.wire.durable_values import CUT_OFF, CallOutcome, RetryState
from quorate.wire.moves import TYPES_BY_KIND

jsonschema = pytest.importorskip("jsonschema")


def test_the_values_of_the_sdk_fit_their_schemas() -> None:
    components = build_document([], "0")["components"]
    values = {
        "SavedError": encode_error(ExceptionGroup("both", [KeyError("a")]), "charge"),
        "RetryState": RetryState(1),
        "CallOutcome": CallOutcome("7"),
        "FunctionDecision": SavedInterruption(CUT_OFF, "charge"),
        "FunctionStart": {"release": "1"},
        "CallRequest": {"job": {"name": "mail"}},
    }
    for name, value in values.items():
        schema = {"$ref": f"#/components/schemas/{name}", "components": components}
        jsonschema.validate(json.decode(json.encode(value)), schema)


def test_the_codes_on_which_the_sdk_acts_are_listed() -> None:
    assert {*CAPACITY_CODES, *JOB_LOST_CODES, "news", "again"} <= {*MOVE_CODES}


def test_the_outcome_of_a_call_has_every_field_that_nodes_write() -> None:
    stored = JobEnd("7", "price", "completed", 1, None, None, Raw(b'"1.5"'), '["Decimal"]')
    written, _ = split_outcome(encode_outcome(stored))
    assert {*json.decode(written)} == {*CallOutcome.__struct_fields__}


def test_the_error_type_that_stops_a_job_is_described() -> None:
    assert REPLAY_DIVERGED in str(Move.__doc__)


def test_each_kind_of_move_is_described_with_its_fields_on_the_wire() -> None:
    schemas = build_document(routes, "0")["components"]["schemas"]
    description = schemas["Move"]["description"]
    assert all(f"* `{kind}`: " in description for kind in get_args(Kind))
    names = {name for each in TYPES_BY_KIND.values() for name in each.__struct_fields__}
    assert [name for name in names - {*Move.__struct_fields__} if f"`{name}`" in description] == []
