"""`quorate cluster lost` with real nodes and workers in one process."""

import asyncio
import json
from collections import Counter
from decimal import Decimal
from typing import Any

import pytest
from region_site import TENANT_KEY, Site, audited, start_and_be_fenced, until

from cluster.history.retention.policy import Retention
from cluster.services.nodes import lost_work_import
from quorate import Client, Context, QuorateError, Scheduler, Worker
from quorate.clients.switchover_and_failover import fail_over
from quorate.node import Node
from quorate.wire.parsing.encoded_attributes import SENDER_TAG

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.usefixtures("forked")]

SECRET = "s" * 32


class Disaster:
    """A primary whose standby misses everything between `cut` and `fail_over`."""

    def __init__(self, place: Site, primary: Node, standby: Node) -> None:
        self.site, self.primary, self.standby = place, primary, standby
        self.urls = [primary.settings.http, standby.settings.http]

    async def cut(self) -> None:
        await until(lambda: self.standby.raft.applied_index >= self.primary.raft.applied_index)
        await self.standby.stop()

    async def fail_over(self) -> None:
        await self.primary.stop()
        self.standby = await self.site.run(self.standby.settings)
        await fail_over(self.site.client, "us")

    async def recover(self, *words: str) -> tuple[int, Any, str]:
        data = str(self.primary.settings.data)
        return await self.site.command("lost", "--data", data, "--resubmit", *words)

    async def submit(self, **request: Any) -> str:
        return str((await self.site.client.transport.json("POST", "/v1/jobs", request))["job_id"])


@pytest.fixture
async def disaster(site: Site) -> Disaster:
    keys = site.folder / "keys"
    keys.write_text("".join(TENANT_KEY.replace("default", name) for name in ("red", "blue")))
    settings = {"encryption_key_file": keys, "payload_max_bytes": 1 << 20}
    nodes = [await site.start(region, **settings) for region in ("eu", "us")]
    return Disaster(site, *nodes)


async def deliver(client: Client, delivery_id: str) -> str:
    headers = {"Authorization": f"Bearer {SECRET}", "Idempotency-Key": delivery_id}
    response = await client.transport.request("POST", "/v1/hooks/shop", b"{}", headers=headers)
    return str(response.json()["job_id"])


def actions(report: Any) -> dict[str, str]:
    return {job["job_id"]: job["action"] for job in report["jobs"]}


async def test_tenants_keep_their_keys_and_their_encryption(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await disaster.site.require_keys(monkeypatch)
    access = disaster.site.client.access
    await access.encrypt("red")
    keys = [(await access.create("app", "admin", tenant=t)).key for t in ("red", "blue", "gone")]
    keys.append((await access.create("narrow", "submitter", queues=["default"])).key)
    await disaster.cut()
    await access.encrypt("blue")  # Blue's data key is lost too.

    async def submit(key: str) -> tuple[str, Any]:
        async with Client(disaster.urls, key=key, retry_seconds=60) as client:
            job = await client.submit("plain", "private" * 9_000, key="invoice-1001")
            return job.id, (await client.jobs.get(job.id)).payload

    before = [await submit(key) for key in keys]
    await disaster.fail_over()
    await disaster.site.client.transport.json("DELETE", "/v1/tenants/gone")
    await access.create("app", "admin", tenant="gone")
    code, report, complaints = await disaster.recover()
    assert [*actions(report).values()] == ["exported", "exported", "manual", "exported"]
    assert code == 1 and "tenant has been deleted" in complaints and "SetPayloadKey" in complaints
    del keys[2], before[2]
    assert [await submit(key) for key in keys] == before
    jobs = disaster.standby.raft.state.tables.jobs
    assert [b"private" in bytes(jobs[int(i)].payload) for i, _ in before] == [False, False, True]
    assert len(audited(disaster.standby, "import")) == 1


async def test_lost_events_and_answers_reach_their_functions(disaster: Disaster) -> None:
    app = Scheduler(disaster.urls, name="shop", retry_seconds=60)

    @app.task(name="listen")
    async def listen(ctx: Context) -> Any:
        return (await ctx.event("paid", timeout="1h")).payload

    @app.task(name="approve")
    async def approve(ctx: Context) -> Any:
        return (await ctx.ask("Ship it?", bool, timeout="1h")).value

    client, functions = disaster.site.client, disaster.primary.raft.state.tables.functions
    async with app.client:
        async with Worker(app):
            handles = [await listen.submit(), await approve.submit()]
            await until(lambda: functions.waiting_for("paid") and functions.questions.open)
        await disaster.cut()
        await client.events.send("paid", 7)
        (question_id,) = functions.questions.open
        await client.questions.answer(str(question_id), True)
        await disaster.fail_over()
        export = disaster.site.folder / "events.ndjson"
        code, report, _ = await disaster.recover("--export-events", str(export))
        assert (code, len(report["events"]), len(report["answers"])) == (0, 1, 1)
        event, answer = map(json.loads, export.read_text().splitlines())
        assert (event["payload"], answer["value"]) == (7, True)
        async with Worker(app):
            assert [await each.result(60) for each in handles] == [7, True]


async def test_lost_work_keeps_its_types_in_imports_and_exports(disaster: Disaster) -> None:
    app, price = Scheduler(disaster.urls, name="shop", retry_seconds=60), Decimal("19.90")

    @app.task()
    async def echo(value):
        return value

    @app.task()
    async def listen(ctx: Context):
        event = await ctx.event("paid", timeout="1h")
        return [event.payload, (await ctx.receive("next", timeout="1h")).payload]

    flow = app.workflow("flow")
    flow.add(echo, "second", after=flow.add(echo))
    async with app.client:
        listener = await listen.submit()
        await until(lambda: len(disaster.primary.raft.state.tables.jobs) == 1)
        await disaster.cut()
        job, run = await echo.submit(price), await flow.submit(price)
        await app.client.events.send("paid", price)
        await listener.send(price)
        await disaster.fail_over()
        flags = ("--export", "--export-workflows", "--export-messages", "--export-events")
        paths = {flag: disaster.site.folder / f"{flag}.ndjson" for flag in flags}
        code, _, _ = await disaster.recover(*(f"{flag}={path}" for flag, path in paths.items()))
        assert code == 0
        for flag, path in paths.items():
            (line,) = map(json.loads, path.read_text().splitlines())
            assert line.get("steps", [line])[0]["payload_types"] == '["Decimal"]', flag
        async with Worker(app):
            results = [await each.result(60) for each in (job, run, listener)]
    assert repr(results) == repr([price, price, [price, price]])


async def test_jobs_keep_their_options_and_run_once(disaster: Disaster) -> None:
    app, runs = Scheduler(disaster.urls, name="shop", retry_seconds=60), list[Any]()

    @app.task(name="limit")
    async def limit(days: int | None = 30) -> int | None:
        return days

    @app.task(name="dated")
    async def dated(ctx: Context, day: str) -> list[str]:
        return [day, str(ctx.run_date)]

    @app.task(name="note")
    async def note(label: str = "", event: Any = None, body: Any = None) -> None:
        runs.append(label)

    client, submit = disaster.site.client, disaster.submit
    post = client.transport.json
    await client.schedules.create("note", payload="triggered", schedule="0 0 1 1 *", id="yearly")
    await post(
        "PUT", "/v1/hooks/shop", {"sender": "token", "secret": SECRET, "job": {"name": "note"}}
    )
    replaced = await submit(name="note", payload="stale", unique_key="r", delay_seconds=900)
    await disaster.cut()
    ids = [await submit(name="note", payload="confirm", unique_key=f"{n}:x") for n in range(1, 31)]
    ids.append((await post("POST", "/v1/schedules/yearly/trigger", {}))["job_id"])
    omitted = await limit.submit()
    day = {"day": "{{ quorate.run_date }}"}
    logical = await submit(
        name="dated", payload=day, logical_time={"nominal_at": "2026-03-01T00:00:00Z"}
    )
    ids.append(
        brief := await submit(name="note", payload="brief", unique_key="k", unique_ttl_seconds=0)
    )
    ids.append(await submit(name="note", payload="next", depends_on=[brief], locks=["l"]))
    ids.append(await submit(name="note", payload="fresh", unique_key="r", on_conflict="replace"))
    for number in "1234567":
        ids.append(
            await submit(name="note", payload=number, unique_key="o", on_conflict="in_order")
        )
    debounce = {"on_conflict": "after", "delay_seconds": 0.01, "delay_max_seconds": 5}
    ids.append(await submit(name="note", payload="debounced", unique_key="d", **debounce))
    ids.append(await submit(name="note", payload="cached", unique_key="c", on_conflict="cache"))
    ids += [await deliver(client, delivery) for delivery in "ab"]
    await disaster.fail_over()
    ids[-1] = await deliver(client, "b")  # The sender repeats it.

    export = disaster.site.folder / "jobs.ndjson"
    code, report, _ = await disaster.recover("--export", str(export))
    assert Counter(actions(report).values()) == {"exported": 46, "superseded": 1, "runs_again": 1}
    assert code == 0 and await deliver(client, "a") == ids[-2]
    async with app.client, Worker(app):
        await asyncio.gather(*(client.handle(each).result() for each in ids))
        assert await omitted.result() == 30
        assert await client.handle(logical).result() == ["2026-03-01"] * 2
    assert (await client.jobs.get(replaced)).status == "cancelled"
    assert len(runs) == len(ids) and "".join(filter(str.isdigit, runs)) == "1234567"
    assert (await disaster.recover())[:2] == (0, report)
    tables = disaster.standby.raft.state.tables
    assert not tables.jobs
    assert [str(run.run_id) for run in tables.ledgers.by_id["yearly"].unplanned] == [ids[30]]
    assert await submit(name="note", unique_key="k") != brief

    requests = {
        each["unique_key"]: each for each in map(json.loads, export.read_text().splitlines())
    }
    assert "payload" not in requests[f"lost-1-{omitted.id}"]
    assert requests[f"lost-1-{logical}"]["logical_time"]["nominal_at"].startswith("2026-03-01")
    assert (requests["k"]["unique_ttl_seconds"], requests["d"]["delay_max_seconds"]) == (0, 5)
    assert requests["c"]["on_conflict"] == "cache"
    assert not (await post("POST", "/v1/jobs/batch", [*requests.values()]))["errors"]


async def test_newer_jobs_supersede_lost_ones(disaster: Disaster) -> None:
    app, submit = Scheduler(disaster.urls, name="shop", retry_seconds=60), disaster.submit

    @app.task(name="price")
    async def price(label: str) -> str:
        return label

    async def submit_all(label: str) -> list[str]:
        return [
            await submit(
                name="price", payload=label, unique_key=queue + mode, on_conflict=mode, queue=queue
            )
            for queue in ("default", "parked")
            for mode in ("replace", "after")
        ]

    await disaster.cut()
    older = await submit_all("old")
    dependent = await submit(name="price", payload="dependent", depends_on=older[:2])
    await disaster.fail_over()
    newer = await submit_all("new")
    async with app.client, Worker(app):
        assert [await app.client.handle(each).result() for each in newer[:2]] == ["new"] * 2
        code, report, _ = await disaster.recover()
        assert await app.client.handle(dependent).result() == "dependent"
        assert [(await app.client.jobs.get(each)).payload for each in newer] == ["new"] * 4
    assert (code, [job["new_job_id"] for job in report["jobs"]]) == (0, [*newer, dependent])
    assert [*actions(report).values()] == ["superseded"] * 4 + ["exported"]


async def test_functions_keep_their_steps_calls_and_messages(disaster: Disaster) -> None:
    app, charges = Scheduler(disaster.urls, name="shop", retry_seconds=60), list[str]()

    @app.task(name="account")
    async def account(ctx: Context) -> int:
        balance = turn = 0
        while (message := await ctx.receive(("in", turn), int, timeout="1h")) and message.payload:
            balance, turn = balance + message.payload, turn + 1
            await ctx.reply(message, balance)
        return balance

    @app.task(name="ship")
    async def ship(ctx: Context) -> Any:
        event = await ctx.event("packed", timeout="1h")
        return event and event.payload

    @app.task(name="order")
    async def order(ctx: Context) -> Any:
        async def charge() -> str:
            charges.append(ctx.step_key)
            return "receipt" * 1_000

        return [len(await ctx.run("charge", charge)), await ctx.call("ship", ship)]

    async def deposit(key: str, amount: int) -> Any:
        return await app.messages.request(account.job(key=key), amount, timeout=60)

    async with app.client:
        async with Worker(app):
            ended = await app.messages.submit_or_send(account.job(key="eve"), 1)
            assert await deposit("ann", 5) == 5
            await disaster.cut()
            assert [await deposit(key, 100) for key in ("ann", "bob", "cy")] == [105, 100, 100]
            await ended.send(77)
            finished = await app.messages.submit_or_send(account.job(key="dan"), 0)
            await finished.result()
            ordered = await order.submit()
            await until(lambda: disaster.primary.raft.state.tables.functions.waiting_for("packed"))
        await disaster.fail_over()
        async with Worker(app):
            assert await deposit("cy", 1) == 1
            await ended.send(0)
            await ended.result()
            await app.client.transport.json("POST", "/v1/events/packed", {"payload": "parcel"})
            export = disaster.site.folder / "messages.ndjson"
            code, report, complaints = await disaster.recover("--export-messages", str(export))
            assert (await disaster.recover())[1] == report
            assert [await deposit(key, 1) for key in ("ann", "bob", "cy")] == [106, 101, 102]
            assert (await ordered.result(), len(charges)) == ([7_000, "parcel"], 1)
            assert await app.client.handle(finished.id).result() == 0
    assert [each["action"] for each in report["messages"]].count("manual") == 1
    assert code == 1 and "its recipient has ended" in complaints
    assert complaints.count("does not have its completed steps") == 1  # the first account of Cy
    assert json.loads(export.read_text().splitlines()[3])["payload"] == 77


async def test_a_workflow_continues_and_finished_work_runs_again_on_request(
    disaster: Disaster,
) -> None:
    app, runs = Scheduler(disaster.urls, name="shop", retry_seconds=60), list[Any]()

    @app.task(name="echo")
    async def echo(value: Any, unused: int = 0) -> Any:
        runs.append(value)
        return value

    post = app.client.transport.json
    steps = [
        {"id": "map", "name": "echo", "each": [1, 2], "payload": {"value": {"$item": True}}},
        {"id": "a", "name": "echo", "payload": {"value": "first"}, "after": ["map"]},
        {"id": "go", "wait_for": {"event": "go"}, "after": ["a"]},
        {"id": "b", "name": "echo", "payload": {"value": [{"$output": "a"}]}, "after": ["go", "a"]},
    ]
    tables = disaster.primary.raft.state.tables
    await disaster.cut()
    async with app.client:
        async with Worker(app):
            await (await echo.submit("job")).result()
            short = [{"id": "a", "name": "echo", "payload": {"value": "short"}}]
            for each in (short, steps):
                await post("POST", "/v1/workflows", {"name": "flow", "steps": each})
            await until(lambda: tables.workflows.waiting_for("go") and not tables.jobs)
        await disaster.fail_over()
        await post("POST", "/v1/events/go", {})
        tables = disaster.standby.raft.state.tables
        again = ["--with-finished"]
        async with Worker(app):
            for words, expected in (([], [["first"]]), (again, ["job", "short"]), (again, [])):
                runs.clear()
                assert (await disaster.recover(*words))[::2] == (0, "")
                await until(lambda: not tables.jobs and not tables.workflows.usage.total)
                assert sorted(runs) == expected


async def test_a_large_job_fails_alone_and_another_cluster_gets_copies(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = disaster.site
    await disaster.cut()
    for size in (1, 600_000, 1):
        await disaster.submit(name="t", payload="x" * size)
    await disaster.fail_over()
    with pytest.raises(QuorateError, match="the data cannot be read"):
        await place.client.transport.json("POST", "/v1/cluster/import", {"data": "AAAA"})
    monkeypatch.setattr(lost_work_import, "BYTES_MAX", 100_000)
    code, report, complaints = await disaster.recover()
    assert [*actions(report).values()] == ["exported", "manual", "exported"]
    assert code == 1 and "too large" in complaints

    await start_and_be_fenced(place, disaster.primary)
    await asyncio.gather(place.client.close(), disaster.standby.stop())
    place.nodes.clear()
    stranger = await place.start("ap", payload_max_bytes=1 << 20)
    monkeypatch.setattr(lost_work_import, "BYTES_MAX", 1 << 20)
    assert await disaster.submit(name="t") in actions(report)  # It has the id of a lost job.
    code, _, complaints = await disaster.recover()
    assert code == 0 and "another cluster" in complaints
    assert len(stranger.raft.state.tables.jobs) == 4


async def test_the_newest_payload_of_a_replicated_key_runs_last(disaster: Disaster) -> None:
    app, runs = Scheduler(disaster.urls, name="shop", retry_seconds=60), list[str]()

    @app.task(name="price")
    async def price(label: str) -> None:
        runs.append(label)

    async def submit(label: str, mode: str = "after", **more: Any) -> str:
        key = label[0]
        return await disaster.submit(
            name="price", payload=label, unique_key=key, on_conflict=mode, **more
        )

    async def run(*ids: str) -> None:
        async with Worker(app):
            await asyncio.gather(*(app.client.handle(each).result() for each in ids))

    async with app.client:
        first = [await submit("a0"), await submit("b0")]
        stale = await submit("c0", "replace", delay_seconds=900)
        await disaster.cut()
        await run(*first, await submit("c1", "replace"))
        older, kept = await submit("a1"), await submit("b1")
        await disaster.fail_over()
        runs.clear()
        await run(await submit("a2"), *first)
        report = (await disaster.recover())[1]
        assert (actions(report)[older], actions(report)[kept]) == ("superseded", "exported")
        await run(kept)
        assert sorted(runs) == ["a2", "b0", "b1"]
        assert (await app.client.jobs.get(stale)).status == "cancelled"


async def test_requests_that_clients_repeat_are_recognised_or_reported(disaster: Disaster) -> None:
    app = Scheduler(disaster.urls, name="shop", retry_seconds=60)

    @app.task(name="charge")
    async def charge() -> None:
        pass

    async def submit(key: str, path: str = "/v1/jobs", **request: Any) -> str:
        body, headers = json.dumps(request).encode(), {"Idempotency-Key": key}
        answer = (await app.client.transport.request("POST", path, body, headers=headers)).json()
        return str(answer.get("job_id") or answer["id"])

    async def price(label: str) -> str:
        mode = "replace" if label[0] == "r" else "after"
        return await submit(label, name="t", payload=label, unique_key=label[0], on_conflict=mode)

    async def order() -> str:
        steps = [{"id": "a", "name": "charge"}, {"id": "b", "name": "t", "after": ["a"]}]
        await submit("flow", "/v1/workflows", name="flow", steps=steps)
        return await submit("order", name="charge", on_success={"name": "receipt"})

    await disaster.cut()
    async with app.client:
        ids = {label: await price(label) for label in ("a1", "a2", "b1", "b2", "r1", "r2")}
        charged = await order()
        async with Worker(app):
            await until(lambda: disaster.primary.raft.state.totals.completed == 2)
        await disaster.fail_over()
        await asyncio.gather(price("a1"), price("r1"), order())
        code, report, complaints = await disaster.recover()
        found = [actions(report)[each] for each in (ids["a2"], ids["r2"], ids["b2"], charged)]
        assert (code, found) == (1, ["manual", "manual", "exported", "superseded"])
        assert f"job {charged} was not" in complaints and "reason" in report["workflows"][0]
        assert "receipt" not in disaster.standby.raft.state.tables.task_names
        await app.client.jobs.cancel(ids["b2"])
        assert [await price("b1"), await price("b2")] == [ids["b2"]] * 2
        assert actions((await disaster.recover("--with-finished"))[1])[ids["r1"]] == "finished"


class Prices:
    """Submits jobs whose unique key is the first letter of their payload, and records the runs."""

    def __init__(self, disaster: Disaster) -> None:
        self.disaster, self.runs = disaster, list[str]()

    async def post(self, path: str, key: str, **request: Any) -> str:
        body, headers = json.dumps(request).encode(), {"Idempotency-Key": key} if key else {}
        response = await self.disaster.site.client.transport.request(
            "POST", f"/v1/{path}", body, headers=headers
        )
        return str(response.json().get("job_id") or response.json()["id"])

    async def submit(self, label: str, mode: str = "after", key: str = "", **more: Any) -> str:
        return await self.post(
            "jobs", key, name="price", payload=label, unique_key=label[0], on_conflict=mode, **more
        )

    async def run(self, *ids: str) -> None:
        app = Scheduler(self.disaster.urls, name="shop", retry_seconds=60)

        @app.task(name="price")
        async def price(label: str) -> None:
            self.runs.append(label)

        @app.task(name="account")
        async def account(ctx: Context) -> None:
            for turn in range(2):
                await ctx.receive(("in", turn), int, timeout="1h")

        async with app.client, Worker(app):
            await asyncio.gather(*(app.client.handle(each).result() for each in ids))


def reported(report: Any, kind: str = "job") -> set[str]:
    return {each[f"{kind}_id"] for each in report[f"{kind}s"] if "reason" in each}


async def test_newer_work_wins_from_another_queue_and_with_an_old_payload(
    disaster: Disaster,
) -> None:
    prices, brief = Prices(disaster), {"unique_ttl_seconds": 0}
    first = await prices.submit("a0")
    await disaster.cut()
    await prices.run(first)
    older = [await prices.submit(label, queue="parked") for label in ("a1", "b1")]
    older.append(await prices.submit("c1", "replace", queue="parked", **brief))
    await disaster.fail_over()
    newer = [await prices.submit(label) for label in ("a0", "b2")]
    newer.append(await prices.submit("c2", "replace", **brief))
    await prices.run(*newer)
    code, report, _ = await disaster.recover()
    assert (code, [job["new_job_id"] for job in report["jobs"][1:]]) == (0, newer)


async def test_a_job_is_refused_if_the_history_may_have_dropped_its_successor(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await disaster.cut()
    keyed, plain = await Prices(disaster).submit("a1"), await disaster.submit(name="t")
    await disaster.fail_over()
    monkeypatch.setattr(disaster.standby.history.pruner, "retention", Retention(default_ms=1))
    code, report, _ = await disaster.recover()
    assert (code, actions(report)) == (1, {keyed: "manual", plain: "exported"})


@pytest.mark.parametrize("has_run", [False, True])
async def test_a_replicated_job_does_not_silently_run_after_its_finished_successor(
    disaster: Disaster, has_run: bool
) -> None:
    prices = Prices(disaster)
    modes = {"a": "after", "b": "replace", "c": "in_order", "d": "after", "e": "replace"}
    first = [await prices.submit(f"{key}0", modes[key]) for key in "abcd"]
    first.append(await prices.submit("e0", "replace", on_success={"name": "receipt"}))
    await disaster.cut()
    await prices.run(*first)
    second = {key: await prices.submit(f"{key}1", mode) for key, mode in modes.items()}
    await prices.run(*second.values())
    await disaster.fail_over()
    await prices.submit("d0")
    if has_run:
        await prices.run(*first)
    code, report, _ = await disaster.recover()
    assert (code, reported(report)) == (1, {second[key] for key in ("abce" if has_run else "ce")})
    assert (await disaster.recover())[1] == report
    statuses = [(await disaster.site.client.jobs.get(each)).status for each in first]
    assert statuses == (["completed"] * 5 if has_run else ["cancelled"] * 2 + ["pending"] * 3)


async def test_repeated_requests_for_finished_work_are_reported(disaster: Disaster) -> None:
    prices, client = Prices(disaster), disaster.site.client
    account = {"job": {"name": "account", "unique_key": "ann"}, "payload": 1}

    async def requests() -> list[str]:
        return [
            await prices.submit("a1", "after", "a1"),
            await prices.submit("b1", "replace", "b1"),
            await prices.post("jobs", "plain", name="t"),
            await prices.post("workflows", "flow", name="f", steps=[{"id": "a", "name": "t"}]),
            await prices.post("messages", "message", **account),
        ]

    await disaster.cut()
    await prices.post("messages", "", **account)
    debounced, replaced, cancelled, flow, recipient = await requests()
    await client.jobs.cancel(cancelled)
    await client.transport.json("POST", f"/v1/workflows/{flow}/cancel", {})
    last = await prices.submit("b2", "replace", "b2")
    await prices.run(await prices.submit("a2", "after", "a2"), last, recipient)
    await disaster.fail_over()
    repeats = await requests()
    code, report, _ = await disaster.recover()
    assert (code, reported(report)) == (1, {debounced, replaced, cancelled, last})
    assert reported(report, "workflow") == {flow}
    assert ["reason" in each for each in report["messages"]] == [False, True]
    assert (await disaster.recover())[1] == report
    await asyncio.gather(*map(client.jobs.cancel, repeats[:3]))
    assert not reported((await disaster.recover())[1])


async def test_a_request_that_is_repeated_after_the_import_has_no_effect(
    disaster: Disaster,
) -> None:
    prices, flow = Prices(disaster), {"name": "f", "steps": [{"id": "a", "name": "t"}]}

    async def requests() -> list[str]:
        return [
            await prices.post("jobs", "plain", name="price", payload="plain"),
            await prices.submit("a1", "return"),
            await prices.submit("b1", "in_order", "b1"),
            await prices.submit("c1", "replace", "c1"),
            await prices.submit("d1", "return", "d1"),
            await prices.post("workflows", "flow", **flow),
            await prices.submit("e1", "replace", "e1", queue="parked"),
        ]

    await disaster.cut()
    ids = await requests()
    await prices.run(*ids[:5])
    await disaster.fail_over()
    ids[4] = await prices.submit("d2", "return", unique_ttl_seconds=0)
    ids[6] = await prices.submit("e2", "replace", queue="parked")
    report = (await disaster.recover())[1]
    await prices.run(ids[4])
    assert await requests() == ids
    assert (await disaster.recover())[1] == report


def new_ids(report: Any) -> dict[str, str | None]:
    return {
        each[f"{kind}_id"]: each[f"new_{kind}_id"]
        for kind in ("job", "workflow")
        for each in report[f"{kind}s"]
        if f"new_{kind}_id" in each and each["action"] != "finished"
    }


async def test_copies_run_once_and_yield_to_newer_work(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = [await site.start(region) for region in ("eu", "us")]
    prices = Prices(disaster := Disaster(site, *nodes))
    await site.require_keys(monkeypatch)
    queues = ["default", "parked"]  # A key with this role may not import, so it submits copies.
    key = (await site.client.access.create("runbook", "submitter", queues=queues)).key
    await prices.submit("r0", "replace", delay_seconds=900)
    await disaster.cut()
    await prices.run(await prices.submit("d0"))  # With --with-finished, d1 takes its place.
    prices.runs.clear()
    ids = [await prices.submit(label, "in_order") for label in ("o1", "o2")]
    ids += [await prices.submit("r1", "replace"), await prices.submit("d1")]
    ids.append(await prices.submit("k1", "return", unique_ttl_seconds=0, delay_seconds=0.5))
    ids.append(await disaster.submit(name="price", payload="next", depends_on=ids[:1]))
    older = [await prices.submit("a1"), await prices.submit("b1", "replace")]
    await prices.post(
        "workflows", "", name="f", steps=[{"id": "a", "name": "t", "queue": "parked"}]
    )
    await disaster.fail_over()
    newer = [await prices.submit("a2"), await prices.submit("b2", "replace")]
    await prices.run(*newer)

    async def copy() -> dict[str, str | None]:
        with monkeypatch.context() as patch:
            patch.setenv("QUORATE_KEY", key)
            code, report, complaints = await disaster.recover("--with-finished")
        assert (code, reported(report)) == (0, set()), complaints
        assert report["import_refused"]
        return new_ids(report)

    copies = await copy()
    assert [copies[each] for each in older] == newer
    await prices.run(*(str(copies[each]) for each in ids))
    assert sorted(prices.runs) == ["a2", "b2", "d1", "k1", "next", "o1", "o2", "r1"]
    assert await copy() == copies
    assert new_ids((await disaster.recover("--with-finished"))[1]).items() >= copies.items()
    assert len(disaster.standby.raft.state.tables.jobs) == 1  # the workflow's step


async def test_work_that_no_copy_restores_is_listed_and_left_for_the_import(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await disaster.site.require_keys(monkeypatch)
    app, access = (
        Scheduler(disaster.urls, name="shop", retry_seconds=60),
        disaster.site.client.access,
    )

    @app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("charge", lambda: 1)
        await ctx.event("packed", timeout="1h")

    tenant = await access.create("app", "admin", tenant="red")
    narrow = await access.create("narrow", "submitter", queues=["default", "red.default"])
    await access.encrypt("red")
    await disaster.cut()
    async with app.client, Worker(app):
        function = await order.submit()
        await until(lambda: disaster.primary.raft.state.tables.functions.waiting_for("packed"))
        await function.send(1)
    child = await disaster.submit(name="t", unique_key=f"{function.id}:child")
    hidden = await disaster.submit(name="t", queue="other")
    secret = await disaster.submit(name="t", queue="red.default", payload="private")
    await disaster.fail_over()

    async def copy(key: str) -> tuple[int, Any, str]:
        with monkeypatch.context() as patch:
            patch.setenv("QUORATE_KEY", key)
            return await disaster.recover(f"--encryption-key-file={disaster.site.folder}/keys")

    jobs = disaster.standby.raft.state.tables.jobs
    code, _, complaints = await copy(tenant.key)
    assert code and "use a key without a tenant" in complaints and not jobs
    code, report, _ = await copy(narrow.key)
    assert (code, reported(report), len(jobs)) == (1, {function.id, child, hidden}, 1)
    assert reported(report, "message")
    assert (await disaster.site.client.jobs.get(str(new_ids(report)[secret]))).payload == "private"
    assert (await disaster.recover())[0] == 0
    assert (reported((await copy(narrow.key))[1]), len(jobs)) == ({hidden}, 4)


async def recover_as(disaster: Disaster, key: str) -> tuple[int, Any, str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUORATE_KEY", key)
        return await disaster.recover()


@pytest.mark.parametrize("role", ["admin", "submitter"])
async def test_in_a_shared_queue_only_the_same_tenant_supersedes_lost_work(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch, role: Any
) -> None:
    await disaster.site.require_keys(monkeypatch)
    client = disaster.site.client
    for tenant in ("red", "blue", "green"):
        await client.access.create("app", "admin", tenant=tenant)
    key = (await client.access.create("runbook", role)).key
    job = {"name": "t", "queue": "billing"}
    requests = [
        ("jobs", job | {"unique_key": "ended", "on_conflict": "replace", "unique_ttl_seconds": 0}),
        ("jobs", job | {"unique_key": "live", "on_conflict": "replace"}),
        ("jobs", job | {"unique_key": "plain"}),
        ("workflows", {"name": "f", "key": "k", "steps": [job | {"id": "a"}]}),
        ("messages", {"job": job | {"unique_key": "account"}, "payload": 1}),
    ]

    async def submit(tenant: str) -> list[str]:
        """Submits work with the tag that release 0.7.0 gave it."""
        tagged, ids = f'"queue": "billing", "tags": ["{SENDER_TAG}{tenant}"]', []
        for path, request in requests:
            body = json.dumps(request).replace('"queue": "billing"', tagged).encode()
            response = await client.transport.request("POST", f"/v1/{path}", body)
            ids.append(response.json().get("job_id") or response.json()["id"])
        return ids

    await disaster.cut()
    red, blue, green = [await submit(tenant) for tenant in ("red", "blue", "green")]
    await disaster.fail_over()
    newer = await submit("blue") + await submit("green")
    await asyncio.gather(*map(client.jobs.cancel, newer[:: len(requests)]))
    report = (await recover_as(disaster, key))[1]
    found = new_ids(report)
    assert [found[each] for each in blue + green] == newer and not reported(report)
    assert {found[each] for each in red}.isdisjoint([None, *newer])
    assert new_ids((await recover_as(disaster, key))[1]) == found
    code, report, _ = await disaster.recover()
    assert code == 0 and new_ids(report).items() >= found.items()
    assert not reported((await recover_as(disaster, key))[1], "message")
    mailboxes = disaster.standby.raft.state.tables.mailboxes.by_job
    assert [len(mailboxes[int(found[ids[-1]])].unread) for ids in (red, blue, green)] == [1, 2, 2]
    assert (await submit("red"))[2:] == [found[each] for each in red[2:]]


async def test_a_copy_yields_to_newer_dead_work_but_not_to_older(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await disaster.site.require_keys(monkeypatch)
    client, prices = disaster.site.client, Prices(disaster)
    key = (await client.access.create("runbook", "submitter")).key

    async def submit(label: str) -> list[str]:
        flow = await client.workflows.submit("f", [{"id": "a", "name": "price"}], key=label)
        return [await prices.submit(label, "return"), flow.id]

    async def submit_and_cancel(label: str) -> list[str]:
        job_id, flow_id = await submit(label)
        await client.jobs.cancel(job_id)
        await client.workflows.cancel(flow_id)
        return [job_id, flow_id]

    older = await submit_and_cancel("a")
    await disaster.cut()
    after_older, before_newer = await submit("a"), await submit("b")
    await disaster.fail_over()
    newer = await submit_and_cancel("b")
    found = new_ids((await recover_as(disaster, key))[1])
    assert [found[each] for each in before_newer] == newer
    assert {found[each] for each in after_older}.isdisjoint([None, *older])


async def test_no_copy_repeats_or_overtakes_a_function_with_completed_steps(
    disaster: Disaster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await disaster.site.require_keys(monkeypatch)
    app, prices = Scheduler(disaster.urls, name="shop", retry_seconds=60), Prices(disaster)

    @app.task(name="price")
    async def price(ctx: Context, label: str) -> None:
        await ctx.run("charge", lambda: 1)
        await ctx.event(label, timeout="1h")

    key = (await disaster.site.client.access.create("runbook", "submitter")).key
    await disaster.cut()
    steps = [{"id": "a", "name": "price", "payload": "w1"}]
    flow = await prices.post("workflows", "", name="f", steps=steps)
    ids = [await prices.submit(label, "in_order") for label in ("o1", "o2", "o3")]
    ids.append(await prices.submit("a1"))
    async with app.client, Worker(app):
        functions = disaster.primary.raft.state.tables.functions
        await until(lambda: all(map(functions.waiting_for, ("w1", "o1", "a1"))))
    ids.append(await prices.submit("a2"))
    await disaster.fail_over()
    code, report, _ = await recover_as(disaster, key)
    assert (code, reported(report), reported(report, "workflow")) == (1, {*ids}, {flow})
    assert not disaster.standby.raft.state.tables.jobs
    assert (await disaster.recover())[0] == 0
