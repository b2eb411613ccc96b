"""What a workflow means with `Scheduler()` and with `Scheduler(strict=True)`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from quorate import Conflict, Scheduler, ValidationError, Worker
from quorate.application.workflow_functions import Flow
from quorate.clients.failure_rule import with_fallbacks
from quorate.clients.resources.workflows import Run
from quorate.clients.transport import Transport
from quorate.testing import eager, local_node

both_modes = pytest.mark.parametrize("strict", [False, True])


@asynccontextmanager
async def application(url: str, *, strict: bool = False) -> AsyncIterator[Scheduler]:
    app = Scheduler(url, strict=strict)
    try:
        yield app
    finally:
        await app.close()


def order(app: Scheduler) -> Flow:
    flow = app.workflow("order")

    @flow.task(max_retries=0)
    async def sms() -> None:
        raise ConnectionError

    @flow.task(after=sms.failed)
    async def mail() -> None: ...

    app.cron("0 0 1 1 *")(flow)
    app.template()(flow)
    app.on("ordered")(flow)
    return flow


async def statuses(app: Scheduler, flow: Flow) -> set[str]:
    """Starts the workflow in every way, and returns how the runs end."""
    workflows = app.client.workflows
    await app.sync_schedules()
    async with Worker(app), asyncio.timeout(60):
        await flow.submit()
        await workflows.submit("order", flow.definition())
        await app.client.schedules.trigger("order")
        await app.client.templates.submit("order")
        await app.client.events.send("ordered")
        await asyncio.sleep(5)
        runs = (await workflows.list()).items
        assert len(runs) == 5
        return {(await Run(workflows, run.id).wait()).status for run in runs}


@pytest.mark.slow
@both_modes
@pytest.mark.parametrize("level", [13, 14])
async def test_the_mode_decides_whether_a_step_is_a_fallback(strict: bool, level: int) -> None:
    async with local_node(feature_level_max=level) as url, application(url, strict=strict) as app:
        assert await statuses(app, order(app)) == {"failed" if strict else "completed"}


@pytest.mark.matrix(1)
@pytest.mark.parametrize(("release", "level"), [("0.2.0", 12), ("0.3.0", 12), ("0.3.0", 13)])
async def test_a_fallback_stays_a_fallback_on_an_older_node(
    monkeypatch: pytest.MonkeyPatch, release: str, level: int
) -> None:
    request, refused = Transport.request, set[str]()

    async def as_older_node(
        self: Transport, method: str, path: str, *body: Any, **options: Any
    ) -> Any:
        if body and b"failure_rule" in (body[0] or b""):
            refused.add(path.split("/")[2])
            pointer = "/failure_rule" if path == "/v1/workflows" else "/workflow/failure_rule"
            raise ValidationError("there is no field `failure_rule`", pointer=pointer)
        if body and b"handles_failure" in (body[0] or b"") and level == 12:
            if release == "0.2.0":
                raise ValidationError("there is no field `handles_failure`")
            message = "`handles_failure` and teardown steps need feature level 13"
            raise Conflict(message, code="feature_level")
        return await request(self, method, path, *body, **options)

    monkeypatch.setattr(Transport, "request", as_older_node)
    async with local_node(feature_level_max=level) as url, application(url) as app:
        assert await statuses(app, order(app)) == {"completed"}
    assert refused == {"workflows", "schedules", "templates"}


@pytest.mark.parametrize(
    ("fields", "flag"),
    [
        ({"payload": {"$output": "a"}}, True),
        ({"each": [1]}, True),
        ({"command": ["true"]}, True),
        ({"wait_for": {"seconds": 1}}, True),
        ({"workflow": [{"id": "c"}], "payload": {"$outcome": "a"}}, True),
        ({}, None),
        ({"payload": [{"$outcome": "a"}]}, None),
        ({"payload": 1, "handles_failure": False}, False),
        ({"payload": 1, "after": ["a"]}, None),
        ({"payload": 1, "after": [{"step": "a", "on": "ended"}]}, None),
        ({"payload": 1, "after": [{"step": "a.inner", "on": "failure"}]}, None),
        ({"workflow": {"$param": "steps"}, "after": {"$param": "after"}}, None),
    ],
)
def test_only_implied_fallbacks_are_declared(fields: dict[str, Any], flag: bool | None) -> None:
    step = {"id": "b", "after": [{"step": "a", "on": "failure"}], **fields}
    sent = msgspec.json.decode(with_fallbacks([{"id": "n", "workflow": [{"id": "a"}, step]}]))
    expected = step if flag is None else {**step, "handles_failure": flag}
    assert sent == [{"id": "n", "workflow": [{"id": "a"}, expected]}]


async def test_a_step_that_cannot_work_does_not_stop_a_program_that_never_reaches_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    flow = (app := Scheduler()).workflow("doubtful")

    @flow.task()
    async def find() -> str:
        return ["a"]  # type: ignore[return-value]

    @flow.task(after=find.failed)
    async def page(person: str, text: str) -> None: ...

    @flow.task(each=find)
    async def shrink(path: str) -> None: ...

    with eager(app):
        assert (await (await flow.submit()).wait()).status == "completed"
    assert caplog.text.count("parameter person") == caplog.text.count("is not a list") == 1


@both_modes
async def test_a_parameter_beside_the_item_keeps_its_default_without_strict(strict: bool) -> None:
    flow, seen = (app := Scheduler(strict=strict)).workflow("sizes"), []

    @flow.task()
    async def size() -> int:
        return 9

    @flow.task(each=["a"], after=size)
    async def shrink(path: str, size: int = 1) -> None:
        seen.append(size)

    with eager(app):
        await (await flow.submit()).wait()
    assert seen == [9 if strict else 1]


@pytest.mark.matrix(2)
@both_modes
@pytest.mark.parametrize("reads", ["summary", "results"])
async def test_without_strict_a_mark_may_pass_on_a_partial_summary(
    strict: bool, reads: str
) -> None:
    flow = (app := Scheduler(strict=strict)).workflow("partial")

    @flow.task(each=[1, 0], max_retries=0)
    async def parse(number: int) -> None:
        assert number

    async def summary(parse: dict[str, Any]) -> int:
        return int(parse["completed"])

    async def results(parse: list[None]) -> int:
        return len(parse)

    flow.task()(summary if reads == "summary" else results)
    with eager(app):
        await (run := await flow.submit()).wait()
        is_refused = strict or reads == "results"
        if is_refused:
            with pytest.raises(Conflict, match="allow_partial"):
                await run.mark("parse")
        await run.mark("parse", allow_partial=is_refused or None)
        assert await run.result() == 1
