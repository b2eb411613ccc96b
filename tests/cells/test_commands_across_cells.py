"""Commands and clients whose work concerns more than one cell."""

import argparse
import asyncio
import io
import json
import sqlite3
import sys
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, AsyncMock

import pytest

from cluster.cells import tenant_inventory
from cluster.machine.reducers.splits.tenant_removal import REMOVAL_STEPS
from quorate import BatchRefused, Client, QuorateError, Scheduler, Worker
from quorate.cli.cell_scopes import SCOPES, command_name
from quorate.cli.command_line import COMMANDS, build_parser, run
from quorate.clients import one_time_warnings, wait_for_many
from quorate.clients.job_request_builder import JobRequest
from quorate.contrib.outbox import relay
from quorate.contrib.outbox.row_claims import ClaimedBatch, OutboxRow
from quorate.wire.shards import OMITTED_CELLS_HEADER
from tests.cells.cell_rig import ADMIN, Cells, running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

Quorate = Callable[[str], Awaitable[tuple[int, list[Any], str]]]


@pytest.fixture
async def cells(tmp_path: Path) -> AsyncIterator[Cells]:
    async with running_cells(tmp_path, "c2", has_tls=False) as running:
        yield running


@pytest.fixture
def quorate(
    cells: Cells, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Quorate:
    monkeypatch.setenv("QUORATE_NODES", cells.url("home"))
    monkeypatch.setenv("QUORATE_KEY", ADMIN)

    async def run_line(line: str) -> tuple[int, list[Any], str]:
        monkeypatch.setenv("QUORATE_CELL", "")
        code = await asyncio.to_thread(run, [*line.split(), "--json"])
        printed = capsys.readouterr()
        return code, [*map(json.loads, printed.out.splitlines())], printed.err

    return run_line


def commands_of(parser: argparse.ArgumentParser, *words: str) -> Iterator[str]:
    parser.format_help()  # This declares the subcommands.
    if parser.get_default("run"):
        assert command_name(argparse.Namespace(prog=parser.get_default("prog"))) == " ".join(words)
        yield " ".join(words)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, child in action.choices.items():
                if words or word in COMMANDS:
                    yield from commands_of(child, *words, word)


def test_every_command_with_its_own_way_to_run_in_cells_exists() -> None:
    commands = {*commands_of(build_parser())}
    assert {*SCOPES} <= commands | {each.partition(" ")[0] for each in commands}


async def test_an_emergency_stop_covers_all_cells_or_fails(cells: Cells, quorate: Quorate) -> None:
    await cells.tenant("red", "c2")
    jobs = [
        await cells.must("home", "POST", "/v1/jobs", {"name": "t", "queue": q})
        for q in ("a", "red.a")
    ]

    async def reasons_after(line: str) -> list[str]:
        assert (await quorate(line))[0] == 0
        return [(await cells.must("home", "GET", f"/v1/jobs/{j['id']}"))["reason"] for j in jobs]

    assert await reasons_after("queues pause *") == ["queue_paused"] * 2
    assert await reasons_after("queues resume *") == ["no_worker"] * 2
    assert await reasons_after("queues pause red.a") == ["no_worker", "queue_paused"]
    await cells.nodes["c2"].stop()
    code, _, complaint = await quorate("tasks pause t --retry-seconds 0")
    assert code == 1 and "c2: " in complaint


@pytest.mark.real
async def test_a_backup_names_the_cells_that_it_leaves_out(cells: Cells, quorate: Quorate) -> None:
    complaint = (await quorate(f"cluster backup {cells.folder}/home.tar"))[2]
    assert "only the cell home, and not c2: choose with --cell NAME\n" in complaint


async def test_a_command_names_the_cells_that_it_leaves_out(
    cells: Cells, quorate: Quorate, monkeypatch: pytest.MonkeyPatch
) -> None:
    red = await cells.tenant("red", "c2")
    for line in (
        *("jobs cancel --name a.b", "stats", "schedules list", "undo --list", "tasks show a.b"),
        *("limits set region --concurrency 1", "secrets list", "workers list"),
    ):
        assert (await quorate(line))[2].count("only the cell home, and not c2") == 1, line
    assert (
        "cell c2, and not home" in (await quorate(f"cluster status --nodes {cells.url('c2')}"))[2]
    )
    for line in (
        *("jobs list --queue red.a", "jobs list --queue a", "stats --cell home", "cells list"),
        *("submit t", "jobs show 1", "why 1", "jobs cancel 1", "access list", "tasks pause t"),
        *("limits set red.region --concurrency 1", "events send paid", "cells tenants"),
    ):
        code, _, complaint = await quorate(line)
        assert not code and "covers" not in complaint, line
    monkeypatch.setenv("QUORATE_KEY", red)
    assert "covers" not in (await quorate("jobs list"))[2]


async def test_all_cells_share_the_input_but_never_an_output_file(
    cells: Cells, quorate: Quorate, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = cells.folder / "all.tar"
    for command in ("cluster backup", "backup take", "audit export", "debug bundle"):
        code, _, complaint = await quorate(f"{command} {file} --cell all")
        assert code == 2 and "--cell NAME" in complaint and not file.exists()
    assert len((await quorate("access create ann --role viewer --cell all"))[1]) == 1
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"a long password")))
    assert (await quorate("secrets set smtp --for mail --cell all"))[0] == 0
    assert len((await quorate("secrets list --cell all"))[1]) == 2


async def test_a_tenant_is_not_placed_away_from_what_starts_its_jobs(cells: Cells) -> None:
    job = {"name": "t", "queue": "red.default"}
    for path, body in (
        ("/v1/schedules/nightly", {**job, "schedule": "0 0 29 2 *"}),
        ("/v1/hooks/push", {"sender": "github", "secret": "x" * 8, "job": job}),
        ("/v1/rules/paid", {"event": "paid", "job": {"name": "t", "on_failure": job}}),
    ):
        await cells.must("home", "PUT", path, body)
        answer = await cells.call("home", "PUT", "/v1/placements/red", {"cell": "c2"})
        assert answer.refusal == (409, "spans_cells") and Path(path).name in answer.json["detail"]
        await cells.must("home", "DELETE", path)
    await cells.must("home", "POST", "/v1/workers", {"speaks": [], "tasks": ["t"], "queues": ["*"]})
    await cells.tenant("red", "c2")


async def test_the_client_divides_its_own_batches(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_for_many, "LONG_POLLS_MAX", 0)
    await cells.tenant("red", "c2")
    async with Client(cells.url("home"), key=ADMIN) as client:
        queues = ["red.a", "blue.a", "red.b", "a"] * 5
        refused, *jobs = await asyncio.gather(
            client.submit("t", queue="red.a", locks=["of-home"]),
            *(client.submit("t", queue=queue) for queue in queues),
            return_exceptions=True,
        )
        assert refused.code == "spans_cells"
        assert [node.raft.state.totals.submitted for node in cells.nodes.values()] == [10, 10]
        assert [job.id for job in jobs[::2]] == sorted(job.id for job in jobs[::2])
        assert [(await client.jobs.cancel(job.id)).queue for job in jobs] == queues
        waiter = wait_for_many.JobWaiter(client.jobs)
        ended = await asyncio.gather(*(waiter.wait(job.id, 60) for job in jobs))
        assert {job.status for job in ended} == {"cancelled"}


async def test_submit_many_is_divided_and_names_the_jobs_that_span_cells(cells: Cells) -> None:
    await cells.tenant("red", "c2")
    async with Client(cells.url("home"), key=ADMIN) as client:
        queues = ["red.a", "blue.a", "red.b", "a"] * 3
        jobs = await client.submit_many([JobRequest(name="t", queue=queue) for queue in queues])
        assert [(await each.job()).queue for each in jobs] == queues
        spanning = JobRequest(name="t", queue="red.a", locks=["of-home"])
        with pytest.raises(BatchRefused) as refused:
            await client.submit_many([spanning, JobRequest(name="t")])
        assert [*map(bool, refused.value.ids)] == [False, True]
        assert refused.value.errors[0].code == "spans_cells"


@pytest.mark.counts_work
@pytest.mark.real
async def test_the_outbox_sends_whole_batches_to_each_cell(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cells.tenant("red", "c2")
    path, spy = cells.folder / "shop.db", AsyncMock(wraps=relay.hand_over)
    monkeypatch.setattr(relay, "hand_over", spy)
    assert await asyncio.to_thread(run, ["outbox", "create", f"sqlite:///{path}"]) == 0
    app = Scheduler(cells.url("home"), name="shop", key=ADMIN)
    with closing(sqlite3.connect(path)) as database, database:
        for queue in ["red.a", "a"] * 100:
            await app.submit("t", queue=queue, outbox=database)
    totals = [node.raft.state.totals for node in cells.nodes.values()]
    async with relay.Relay(f"sqlite:///{path}", app):
        await until(lambda: sum(each.submitted for each in totals) >= 200)
    await app.close()
    assert [each.submitted for each in totals] == [100, 100]
    assert spy.call_count < 40


async def test_the_outbox_asks_the_right_cell_whether_a_batch_has_arrived(cells: Cells) -> None:
    await cells.tenant("red", "c2")
    claim = ClaimedBatch("ab.1", [OutboxRow(1, '{"name":"t","queue":"red.a"}', 0)])
    async with Client(cells.url("home"), key=ADMIN) as client:
        await relay.hand_over(client.transport, claim)  # The relay dies before it records this.
        submit = client.transport.submit_stored_batch
        outcomes = [QuorateError("a proxy has refused the repeat", status=429), DEFAULT]
        client.transport.submit_stored_batch = AsyncMock(wraps=submit, side_effect=outcomes)
        assert not (await relay.hand_over(client.transport, claim)).again


async def test_a_request_covers_all_cells_or_names_the_others(
    cells: Cells, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    red = await cells.tenant("red", "c2")

    async def paused(path: str) -> list[bool]:
        keys = (f"{ADMIN}@{cell}" for cell in cells.nodes)
        return [(await cells.must("home", "GET", path, key=key))["paused"] for key in keys]

    for via, path in (("home", "/v1/queues/*"), ("c2", "/v1/tasks/t")):
        await cells.call(via, "POST", f"{path}/pause", {}, red)
        await cells.must(via, "POST", f"{path}/pause", {}, f"{ADMIN}@home")
        assert await paused(path) == [True, False]
        await cells.must(via, "POST", f"{path}/pause", {})
        assert await paused(path) == [True, True]
        await cells.must(via, "POST", f"{path}/resume")
        assert await paused(path) == [False, False]
    for narrow in ({"filter": {"queue": "a"}}, {"ids": ["1"]}):
        answer = await cells.call("c2", "POST", "/v1/jobs/cancel", narrow)
        assert OMITTED_CELLS_HEADER not in answer.headers
    monkeypatch.setattr(one_time_warnings, "_warned", set())
    async with Client(cells.url("c2"), key=ADMIN) as client:
        await client.transport.json("POST", "/v1/jobs/cancel", {"filter": {"name": "t"}})
    assert "covers only the cell home, and not c2" in caplog.text
    await cells.nodes["c2"].stop()
    answer = await cells.call("home", "POST", "/v1/tasks/t/pause", {})
    assert answer.status >= 500 and "applied in home" in answer.json["detail"]
    assert (await cells.must("home", "GET", "/v1/tasks/t"))["paused"]


@pytest.mark.counts_work
@pytest.mark.real
async def test_jobs_that_a_restored_home_took_for_another_cell_are_reported_and_exported(
    cells: Cells, quorate: Quorate
) -> None:
    backup = await cells.backup("home")
    await cells.tenant("blue", "c2")
    await cells.nodes["c2"].stop()
    home = await cells.restore("home", backup)
    await cells.must("home", "POST", "/v1/cells/confirm")
    blue = await cells.key(tenant="blue")
    for number in range(3):
        await cells.must("home", "POST", "/v1/jobs", {"name": "t", "payload": number}, blue)
    await cells.must(
        "home", "PUT", "/v1/schedules/s", {"name": "t", "schedule": "0 0 29 2 *"}, blue
    )
    mailbox = {"job": {"name": "t", "unique_key": "a", "payload": 3}, "payload": "unread"}
    await cells.must("home", "POST", "/v1/messages", mailbox, blue)
    steps = [{"id": "w", "wait_for": {"seconds": 9999}}, {"id": "b", "name": "t", "after": ["w"]}]
    flow = await cells.must("home", "POST", "/v1/workflows", {"name": "f", "steps": steps}, blue)
    await cells.nodes["c2"].start()
    await until(lambda: home.parts.cells.stranded.tenants)
    home = await cells.restore("home", await cells.backup("home"))
    await until(lambda: "cells stranded" in str(home.parts.cells.warnings()))
    registry = cells.nodes["c2"].parts.cells.registry
    await until(lambda: registry.is_registered(home.parts.cells.registry.own))
    file = cells.folder / "stranded.ndjson"
    code, _, complaint = await quorate(f"cells stranded --export {file} --nodes {cells.url('c2')}")
    assert code == 1 and "schedule blue.s" in complaint and f"workflow {flow['id']}" in complaint
    jobs = {job["payload"]: job for job in map(json.loads, file.read_text().splitlines())}
    assert sorted(jobs) == [0, 1, 2, 3] and jobs[3]["messages"][0]["payload"] == "unread"
    for line in ("schedules delete blue.s", f"workflows cancel {flow['id']}"):
        assert (await quorate(f"{line} --cell home"))[0] == 0
    assert (await quorate(f"cells stranded --export {file}.2"))[::2] == (0, "")
    assert (await quorate("submit t --queue blue.default --cell home"))[0] == 1
    assert (await quorate("jobs cancel --queue blue.default --cell home"))[0] == 0
    await until(lambda: not home.parts.cells.stranded.tenants)
    await cells.nodes["c2"].stop()
    code, _, complaint = await quorate("cells stranded")
    assert code == 1 and "c2 is unreachable" in complaint


def test_the_inventory_covers_every_table_that_a_split_moves() -> None:
    covered = {*tenant_inventory.FINDERS, *tenant_inventory.UNLISTED}
    assert covered == {"schedules"}.union(*REMOVAL_STEPS.values())


async def test_a_tenant_is_not_placed_away_from_its_locks_and_settings(cells: Cells) -> None:
    for number, (method, path, body) in enumerate(
        (
            ("POST", "/v1/locks/{}.x", {"owner": "one", "ttl_seconds": 900}),
            ("POST", "/v1/queues/{}.x/pause", {}),
            ("PATCH", "/v1/queues/{}.x", {"concurrency": 1}),
            ("PUT", "/v1/secrets/{}.x", {"tasks": ["*"], "value": "a long password"}),
        )
    ):
        tenant = f"t{number}"
        await cells.must("home", method, path.format(tenant), body)
        answer = await cells.call("home", "PUT", f"/v1/placements/{tenant}", {"cell": "c2"})
        assert answer.refusal == (409, "conflict") and f"{tenant}.x" in answer.json["detail"]
        assert "create the tenant with `quorate access quotas`" in answer.json["detail"]
        await cells.must("home", "PUT", f"/v1/tenants/{tenant}", {})
        await cells.must("home", "DELETE", f"/v1/tenants/{tenant}")
        await cells.tenant(tenant, "c2")


async def test_an_emergency_stop_does_not_wait_for_a_silent_cell(
    cells: Cells, quorate: Quorate, monkeypatch: pytest.MonkeyPatch
) -> None:
    proposer = cells.nodes["home"].proposer
    propose, was_c2_paused = proposer.propose, asyncio.Event()

    async def held(*arguments: Any) -> Any:
        await was_c2_paused.wait()
        return await propose(*arguments)

    monkeypatch.setattr(proposer, "propose", held)
    stop = asyncio.ensure_future(quorate("queues pause * --retry-seconds 120"))
    try:
        await until(lambda: cells.nodes["c2"].raft.state.tables.controls.paused_queues)
    finally:
        was_c2_paused.set()
    assert (await stop)[0] == 0


async def test_a_new_cell_joins_an_emergency_stop(cells: Cells) -> None:
    for path in ("queues/*", "queues/a", "tasks/t"):
        await cells.must("home", "POST", f"/v1/{path}/pause", {})
    node = await cells.cluster("c3")
    added = await cells.must("home", "PUT", "/v1/cells/c3", {"nodes": [cells.url("c3")]})
    controls = node.raft.state.tables.controls
    assert (controls.paused_queues, controls.paused_tasks) == ({"*"}, {"t"})
    assert "queue *" in added["warnings"][0]


@pytest.mark.real
async def test_an_unconfirmed_cell_cannot_be_searched_for_stranded_jobs(
    cells: Cells, quorate: Quorate
) -> None:
    backup = await cells.backup("home")
    await cells.nodes["c2"].stop()
    await cells.restore("home", backup)
    code, _, complaint = await quorate("cells stranded")
    assert code == 1 and "home is unconfirmed" in complaint


async def test_a_shared_application_is_deployed_in_all_cells_and_scheduled_in_one(
    cells: Cells, quorate: Quorate, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cells.tenant("red", "c2")
    code = types.ModuleType("releases")
    code.one, code.two = Scheduler(name="shop"), Scheduler(name="shop")
    monkeypatch.setitem(sys.modules, "releases", code)

    @code.one.cron("0 3 * * *", id="nightly")
    @code.one.task()
    async def ship() -> None: ...

    assert (await quorate("apps deploy releases:one --release 1"))[0] == 0
    tables = [cells.nodes[name].raft.state.tables for name in ("home", "c2")]
    assert [[*each.schedules] for each in tables] == [["nightly"], []]
    await cells.must("c2", "POST", "/v1/jobs", {"name": "ship"}, key=f"{ADMIN}@c2")
    assert (await quorate("apps plan releases:two"))[0] == 1
    deploy = "apps deploy releases:two --release 2 --accept callers:ship"
    assert (await quorate(deploy))[0] == 1
    assert [len(each.versions) for each in tables] == [1, 1]
    assert (await quorate(f"{deploy} --accept jobs:ship"))[0] == 0
    _, apps, _ = await quorate("apps retire shop 1")
    assert [app["releases"][1]["can_stop"] for app in apps] == [True, False]
    assert len((await quorate("queues pause default"))[1]) == 2


async def test_a_pin_covers_the_cells_that_have_the_application(
    cells: Cells, quorate: Quorate
) -> None:
    async def announce(cell: str, release: str) -> None:
        body = {"manifest": {"release": release}}
        await cells.must(cell, "POST", "/v1/apps/shop/versions", body, key=f"{ADMIN}@{cell}")

    assert (await quorate("apps pin shop"))[0] == 1
    await announce("c2", "1")
    assert (await quorate("apps pin shop 1"))[0] == 0
    await announce("home", "2")
    code, _, errors = await quorate("apps pin shop 1")
    assert code == 1 and "home: " in errors
    assert [bool(app["pinned"]) for app in (await quorate("apps pin shop"))[1]] == [True, True]


async def test_a_schedule_that_stops_outside_its_cell_asks_for_a_worker_there(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cells.tenant("red", "c2")
    app = Scheduler(cells.url("c2"), name="shop", key=f"{ADMIN}@c2")

    @app.cron("0 3 * * *", id="nightly")
    @app.task()
    async def ship() -> None: ...

    async with app.client:
        with monkeypatch.context() as patch:  # Release 0.4.0 stored the schedule in every cell.
            for module in ("switch", "deploying"):
                name = f"cluster.services.applications.{module}.runs_in_this_cell"
                patch.setattr(name, lambda *_: True)
            async with Worker(app):
                await asyncio.sleep(2)
        async with Worker(app):
            await asyncio.sleep(5)
            (problem,) = await problems_about(app, "nightly")
            assert problem.kind == "schedule_in_other_cell"
            assert "the cell home, which needs a worker of shop" in problem.text
            assert "cell" in (await app.client.schedules.get("nightly")).note
            await app.client.schedules.delete("nightly")
            await asyncio.sleep(10)
            assert not await problems_about(app, "nightly")


async def problems_about(app: Scheduler, subject: str) -> list[Any]:
    return [each for each in await app.client.problems.list() if subject in each.text]


async def test_a_release_is_promoted_once_it_is_ready_in_all_cells(
    cells: Cells, quorate: Quorate
) -> None:
    version = {"manifest": {"release": "1", "tasks": {"ship": {}}}}
    names = ("home", "c2")

    async def post(cell: str, path: str, body: dict[str, Any]) -> Any:
        return await cells.must(cell, "POST", path, body, key=f"{ADMIN}@{cell}")

    for cell in names:
        await post(cell, "/v1/apps/shop/deploy", version | {"canary": True})
    tables = [cells.nodes[name].raft.state.tables.applications for name in names]
    for cell in names:
        assert (await quorate("apps promote shop 1 --wait 0"))[0] == 1
        assert not any(each.by_name["shop"].current for each in tables)
        labels = {"quorate.version": (await post(cell, "/v1/apps/shop/versions", version))["label"]}
        await post(
            cell,
            "/v1/workers",
            {"speaks": [], "queues": ["default"], "tasks": ["ship"], "labels": labels},
        )
    assert (await quorate("apps promote shop 1 --wait 0"))[0] == 0
    assert all(each.by_name["shop"].current for each in tables)


async def erase_a_job(cells: Cells, cell: str) -> None:
    async with Client(cells.url(cell), key=f"{ADMIN}@{cell}") as client:
        job = await client.submit("ship")
        await client.jobs.cancel(job.id)
        await asyncio.sleep(1)
        await client.jobs.erase([job.id])


async def test_waiting_for_a_scrub_covers_all_cells(cells: Cells, quorate: Quorate) -> None:
    await erase_a_job(cells, "c2")
    code, (proof,), errors = await quorate("cluster scrub --wait")
    assert (code, errors) == (0, "")
    by_cell = proof.pop("cells")
    assert {name: each["clean_to"] for name, each in by_cell.items()} == {"home": 0, "c2": 1}
    assert proof == by_cell["home"]
    _, (proof,), _ = await quorate(f"cluster scrub --wait --nodes {cells.url('c2')}")
    assert proof == by_cell["c2"] | {"cells": by_cell}

    await erase_a_job(cells, "c2")  # A member scrubs at most once an hour.
    code, printed, errors = await quorate("cluster scrub --wait --timeout 5")
    assert (code, printed) == (1, [])
    assert "c2: the wait timed out" in errors and "home" not in errors


async def test_an_unreachable_cell_is_never_clean(cells: Cells, quorate: Quorate) -> None:
    await cells.nodes["c2"].stop()
    code, printed, errors = await quorate("cluster scrub --wait --retry-seconds 0")
    assert (code, printed) == (1, [])
    assert "not confirmed in c2" in errors


async def test_a_scrub_of_chosen_cells_prints_one_object_for_each(
    cells: Cells, quorate: Quorate, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def objects(options: str) -> list[bool]:
        code, printed, _ = await quorate(f"cluster scrub {options}")
        assert code == 0
        return ["cells" in each for each in printed]

    assert await objects("--wait --cell all") == [False, False]
    assert await objects("--wait --cell c2") == [False]
    assert "only the cell home, and not c2" in (await quorate("cluster scrub"))[2]
    for key in (f"{ADMIN}@c2", await cells.tenant("red", "c2")):
        monkeypatch.setenv("QUORATE_KEY", key)
        assert await objects("--wait") == [False]


async def test_a_plan_names_the_tenants_that_it_has_not_checked(
    cells: Cells,
    quorate: Quorate,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    code = types.ModuleType("releases")
    code.old_shop = Scheduler(name="shop")
    code.shop = Scheduler(name="shop")
    code.workshop = Scheduler(name="workshop")
    monkeypatch.setitem(sys.modules, "releases", code)

    @code.old_shop.task(name="ship")
    async def ship() -> None: ...

    @code.shop.task(name="ship")
    async def ship_with(carrier: str) -> None: ...

    keys = {}
    for tenant, cell, application in (
        ("blue", "home", "old_shop"),
        ("green", "c2", "workshop"),
        ("pink", "c2", "old_shop"),
        ("red", "c2", "old_shop"),
    ):
        key = keys[tenant] = await cells.tenant(tenant, cell)
        monkeypatch.setenv("QUORATE_KEY", key)
        assert (await quorate(f"apps deploy releases:{application} --release 1"))[0] == 0
        await cells.must(cell, "POST", "/v1/jobs", {"name": "ship"}, key)

    monkeypatch.setenv("QUORATE_KEY", ADMIN)
    exit_code, plans, _ = await quorate("apps plan releases:shop")
    assert exit_code == 0
    assert [plan["unchecked_tenants"] for plan in plans] == [["blue"], ["pink", "red"]]
    assert await asyncio.to_thread(run, ["apps", "plan", "releases:shop"]) == 0
    text = capsys.readouterr().out
    assert "not checked: blue." in text and "not checked: pink, red." in text
    assert "No stored work is incompatible" not in text

    monkeypatch.setenv("QUORATE_KEY", keys["red"])
    exit_code, (plan,), _ = await quorate("apps plan releases:shop")
    assert (exit_code, plan["unchecked_tenants"]) == (1, [])
    assert "pink" not in json.dumps(plan)
