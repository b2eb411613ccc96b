"""Jobs and manifests store contracts, so unchanged code must fit those of earlier releases.

released_contracts.jsonl has what those releases have computed for released_annotations.py. It lists
an earlier release or Python only where that differs from the later one.
"""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import released_annotations as released

from cluster.actors.applications.call_comparison import call_problem, may_misread_result
from quorate import Scheduler
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.wire.applications import DeclaredTaskRequest
from quorate.wire.contracts import Contract, assigned_text
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

LATEST = "0.9.0 on Python 3.15"
LINES = Path(__file__).with_name("released_contracts.jsonl").read_text().splitlines()
RECORDED = {(each["annotation"], each["release"]): each for each in map(json.loads, LINES)}


def task_of(declaration: dict[str, Any]) -> DeclaredTaskRequest:
    return msgspec.json.decode(msgspec.json.encode(declaration["task"]), type=DeclaredTaskRequest)


@pytest.mark.in_ci
@pytest.mark.parametrize("annotation", released.annotations())
def test_an_annotation_keeps_its_digests(annotation: str) -> None:
    ours = released.declaration_of(annotation)
    theirs = RECORDED[annotation, LATEST]
    assert Contract.parse(ours["job"]).agrees_with(Contract.parse(theirs["job"]))
    assert (ours["job"], ours["task"]) == (theirs["job"], theirs["task"])


@pytest.mark.parametrize(
    "key", [key for key in RECORDED if key[1] == "0.8.0 on Python 3.15"], ids=", ".join
)
def test_an_annotation_agrees_with_fewer_recorded_shapes(key: tuple[str, str]) -> None:
    """0.8.0 has not seen the classes behind some type variables and recursive aliases."""
    ours = released.declaration_of(key[0])
    theirs = RECORDED[key]
    assert Contract.parse(ours["job"]).agrees_with(Contract.parse(theirs["job"]))
    for part in ("parameters", "result"):
        assert ours["task"][part] == theirs["task"][part]


@pytest.mark.in_ci
@pytest.mark.parametrize("key", [key for key in RECORDED if key[1] != LATEST], ids=", ".join)
def test_unchanged_code_fits_what_other_libraries_have_declared(key: tuple[str, str]) -> None:
    new = task_of(released.declaration_of(key[0]))
    old = task_of(RECORDED[key])
    assert not call_problem(new, old)
    assert not may_misread_result(new, old)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("dict[Currency, int]", "dict[Choices, int]"),
        ("dict[str, int]", "dict[Short, int]"),
        ("str", "Choices"),
        ("Ok[Optional[User]] | Err", "Ok[User] | Err"),
        ("Ok[User] | Err", "UserOk | Err"),
    ],
)
def test_a_real_change_is_still_found(old: str, new: str) -> None:
    before = task_of(RECORDED[old, LATEST])
    after = task_of(released.declaration_of(new))
    assert call_problem(after, before)


def use_recorded_contract(app: Scheduler, recorded: dict[str, Any]) -> None:
    """Makes the task `echo` declare and send what the earlier release did."""
    task = app.tasks["echo"]
    declared = task_of(recorded)
    job = Contract.parse(recorded["job"])
    vars(task)["_contract"] = SimpleNamespace(
        annotations=task._contract.annotations,
        parameters=[(each.name, bytes(each.schema), each.optional) for each in declared.parameters],
        result=bytes(declared.result),
        exact=declared.exact,
        basic=Contract.parse(declared.contract),
        declared=job._replace(defaults=()),
        text=job.text,
        assigned=assigned_text([declared.contract]),
    )


@pytest.mark.in_ci
@pytest.mark.parametrize("releases", [("v1", "v2"), (None, None)])
@pytest.mark.parametrize(
    ("annotation", "release", "value"),
    [
        ("dict[Currency, int]", "0.7.0 on Python 3.11", {released.Currency.EUR: 1}),
        ("Choices", "0.7.0 on Python 3.11", released.Choices.SENT),
        ("Ok[Optional[User]] | Err", "0.8.0 on Python 3.11", released.Ok(released.User("Ann"))),
    ],
)
async def test_unchanged_code_deploys_and_keeps_its_work(
    site: Site, annotation: str, release: str, value: Any, releases: tuple[Any, Any]
) -> None:
    def application() -> tuple[Scheduler, Any, Any]:
        app = site.app()
        kind = eval(annotation, vars(released))

        @app.task("echo", cache="1d")
        async def echo(value: kind) -> kind:
            return value

        flow = app.workflow("later")
        flow.add(echo)
        return app, echo, flow

    old, old_echo, old_flow = application()
    use_recorded_contract(old, RECORDED[annotation, release])
    await deploy(old, site.client, release=releases[0])
    worker = await site.start(old, release=releases[0])
    cached = await old_echo.submit(value)
    assert await cached.result(10) == value
    await site.stop(worker)
    job = await old_echo.submit(value, cache=False, delay="5s")
    run = await old_flow.submit(value)

    new, new_echo, _ = application()
    plan = await plan_deploy(new, site.client, release=releases[1])
    assert (plan.findings, plan.strict_findings) == ([], [])
    await deploy(new, site.client, release=releases[1])
    await site.start(new, release=releases[1])
    assert (await new_echo.submit(value)).id == cached.id
    assert (await job.job()).attempt == 0
    assert await job.result(10) == value
    assert (await run.wait(10)).status == "completed"
