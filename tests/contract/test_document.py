"""Tests a node with valid and invalid requests that Schemathesis generates from /openapi.json."""

import asyncio
import json
import re
from collections.abc import Iterator
from typing import Any
from urllib.request import urlopen

import pytest

from cluster.consensus.network.resolver import Resolver
from quorate.testing import local_node

schemathesis = pytest.importorskip("schemathesis", reason="pip install --group contract")

from hypothesis import HealthCheck, Phase, given, seed, settings  # noqa: E402
from hypothesis.internal import constants_ast  # noqa: E402
from hypothesis.internal.conjecture import providers  # noqa: E402

pytestmark = pytest.mark.real

EXAMPLES = 2  # of each kind for each operation
LEFT_OUT = {
    *("/v1/workers/stream", "/v1/cluster/submissions"),  # WebSockets
    "/v1/access/init",  # Afterwards, every other request would need an API key.
    "/v1/stats/stream",  # an endless stream
    "/v1/cluster/log/entries",  # an endless stream
    "/v1/cluster/key-uses",  # Only another node may call it.
    "/v1/cluster/downloads",  # Only another node may call it.
    "/v1/cluster/history/read",  # Only another node can send a valid request.
    "/v1/sign-on/{name}",  # would contact an issuer that a generated request has configured
    "/v1/tenants/{name}/encryption",  # The nodes must be configured with the tenant's key.
    "/v1/access/return",  # Only an issuer can send a valid request.
    "/v1/cluster/import",  # A valid request needs a failover.
    # Only another cell can send a valid request.
    *("/v1/cells/join", "/v1/cells/sync", "/v1/cells/clusters", "/v1/cells/shard-survey"),
    "/v1/cells/pauses-and-secrets",
    *("/v1/cells/{name}/member", "/v1/cells/{name}/reservation"),
    "/v1/channels/{name}/test",  # would contact an address that a generated request has configured
}
# Fields whose validity no schema can express: it depends on a syntax such as cron, the clock,
# stored data, the graph of steps or the order of two values.
BEYOND = re.compile(
    r"/(schedule|cron_expression|timezone|from|to|at|anchor|run_at|expires_at|start_at|end_at|after"
    r"|rate|burst|probe_seconds|each|calendars|windows|blackouts|country|exchange|subdivision|years|cursor"
    r"|budget|exclude/\d+|teardown_of/\d+|minimum|notify|total_timeout_seconds|max_seconds)(/|$)"
)
# These fields of a template contain a request with placeholders.
OF_TEMPLATES = re.compile(r"^/(job|workflow|parameters)(/|$)")
BEYOND_TEXTS = (
    "with the header X-Quorate-Key-Number",  # a rule between two headers
    *("a time zone applies only to minimums", "a lease must last"),
    *("is not an address", "is not a host name", "given twice", "both added and removed"),
    *("printable characters", "nested too", "is not a JWT"),
    *(
        "the URL has the schedule id",
        "the job has no such key",
        "the job has no such limit key",
        "`join` is too large",
    ),
    *("has to look like smtp://", "secret is not base64", "belongs to a task"),
    *("the search text contains no word", "gives the same name with two values"),
    "has no step",
    "`search` cannot be combined",
)
TAKEN = {200, 201, 202, 204, 207, 404, 409, 412, 429}
REFUSED = ["400", "403", "404", "405", "409", "412", "413", "415", "422"]
CONFIG = {
    "checks": {
        "positive_data_acceptance": {"enabled": False},  # `_is_taken` checks this instead.
        # A batch answers 207, and refuses each invalid job separately.
        "negative_data_rejection": {"expected-statuses": [*REFUSED, "207"]},
    }
}


PLAIN = {"type", "title", "description"}
# Schemathesis cannot generate a schedule with all its fields. Other routes cover these fields.
NOT_IN_SCHEDULES = (
    "description",
    "metadata",
    "payload_types",
    "prefers",
    "progress_timeout_seconds",
    "workflow",
    "template",
    "template_version",
    "parameters",
)


def _is_taken(response: Any) -> bool:
    if response.status_code != 422:
        return response.status_code in TAKEN
    problem = response.json()
    if problem["code"] == "idempotency_mismatch":  # the tool may have only one key
        return True
    places = [error["pointer"] for error in problem.get("errors", ())]
    if problem["instance"].startswith("/v1/templates/") and any(map(OF_TEMPLATES.search, places)):
        return True
    return any(map(BEYOND.search, places)) or any(t in problem["detail"] for t in BEYOND_TEXTS)


def _without_left_out_fields(alternative: dict[str, Any]) -> dict[str, Any] | None:
    if any(name in NOT_IN_SCHEDULES for name in alternative.get("required", ())):
        return None
    fields = alternative["properties"].items()
    return alternative | {"properties": {k: v for k, v in fields if k not in NOT_IN_SCHEDULES}}


def _operations(url: str) -> Iterator[Any]:
    config = schemathesis.Config.from_dict({**CONFIG, "base-url": url})
    with urlopen(f"{url}/openapi.json") as answer:
        told = json.load(answer)
    schedule = told["components"]["schemas"]["ScheduleRequest"]
    for name in NOT_IN_SCHEDULES:
        del schedule["properties"][name]
    for rule in schedule["allOf"]:
        rule["anyOf"] = [*filter(None, map(_without_left_out_fields, rule["anyOf"]))]
    document = schemathesis.openapi.from_dict(told, config=config)
    for result in document.get_all_operations():
        operation = result.ok()
        if operation.path not in LEFT_OUT:
            yield operation


def _has_rules(operation: Any) -> bool:
    """Returns whether a request can be invalid. If not, Schemathesis would search for long."""
    names = [name.definition["schema"] for name in operation.path_parameters]
    return bool(operation.body or operation.query) or any(rule.keys() - PLAIN for rule in names)


def _examine(operation: Any, mode: Any, found: list[str]) -> None:
    excluded = [schemathesis.specs.openapi.checks.positive_data_acceptance]

    @seed(1)
    @settings(
        max_examples=EXAMPLES,
        phases=[Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(operation.as_strategy(generation_mode=mode))
    def examine(case: Any) -> None:
        for part in (case.query, case.body):
            if isinstance(part, dict) and isinstance(part.get("wait"), (int, float)):
                part["wait"] = 0
            seconds = part.get("wait_seconds") if isinstance(part, dict) else None
            if type(seconds) in (int, float) and 0 < seconds <= 20:  # a valid poll of the broker
                part["wait_seconds"] = min(seconds, 1)
        response = case.call()
        try:
            case.validate_response(response, excluded_checks=excluded)
        except (AssertionError, schemathesis.errors.SchemathesisError, BaseExceptionGroup) as error:
            found.append(str(error))
        if mode is schemathesis.GenerationMode.POSITIVE and not _is_taken(response):
            found.append(f"refused: {case.as_curl_command()}\n{response.text}")

    examine()


def _found(url: str, *, also_invalid: bool) -> list[str]:
    found: list[str] = []
    for operation in _operations(url):
        _examine(operation, schemathesis.GenerationMode.POSITIVE, found)
        if also_invalid and _has_rules(operation):
            _examine(operation, schemathesis.GenerationMode.NEGATIVE, found)
    return found


async def _nobody(self: Resolver, host: str) -> list[str]:
    """Replaces name resolution, so that the node never connects to a generated member address."""
    raise OSError(f"{host} is made up")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("also_invalid", [False, pytest.param(True, marks=pytest.mark.nightly)])
async def test_the_node_conforms_to_its_openapi_document(
    also_invalid: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Generating invalid requests is slow, and `tests/conformance` sends many in every run."""
    # Hypothesis mixes in constants from all imported modules, which depend on the earlier tests.
    monkeypatch.setattr(providers, "_get_local_constants", constants_ast.Constants)
    monkeypatch.setattr(Resolver, "addresses", _nobody)
    async with local_node(encryption_key="ab" * 32) as url:
        found = await asyncio.to_thread(_found, url, also_invalid=also_invalid)
    assert not found, "\n\n".join(found)
