"""Searching the logs of jobs, and exporting finished jobs with their logs."""

import asyncio
import errno
import json
import os
import re
from collections.abc import AsyncIterator
from contextlib import redirect_stdout
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from api_fakes import NOW_MS, Api, serving

from cluster.history.retention.policy import Retention
from cluster.history.transfer.gaps import HistoryGap
from cluster.services.bulk import argument_search
from cluster.settings.retention_rules import parse_rule
from quorate import Client, Context, QuorateError
from quorate.cli import main
from quorate.clients import job_export
from quorate.clients.large_outputs import LargeOutputStore
from quorate.testing import local_node
from tests.quorate.observed_nodes import ObservedCluster, simulation

HOUR_MS = 3_600_000
MANUAL_PAGE = Path(__file__).parents[3] / "docs/run/retention.md"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    settings = {
        "encryption_key": f"red={'ab' * 32}\ndefault={'cd' * 32}",
        "history_retention_rules": ("blue.*:completed=1h",),
    }
    async with serving(tmp_path / "node", **settings) as served:
        await served.worker(queues=("*",))
        yield served


@pytest.fixture
def cluster() -> ObservedCluster:
    return ObservedCluster()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "jobs.jsonl"


async def start(api: Api, **fields: Any) -> str:
    job_id = await api.submit(**fields)
    await asyncio.sleep(0.1)  # The worker of the fixture `api` gets the job.
    return job_id


async def finish(api: Api, log: str = "", output: Any = None, **fields: Any) -> str:
    job_id = await start(api, **fields)
    report = {"attempt": 1, "log": log, "output": output}
    assert (await api("PUT", f"/v1/jobs/{job_id}/complete", report)).status == 204
    return job_id


async def found(client: Client, **filters: Any) -> list[str]:
    return [job.id async for job in client.jobs.search(**filters)]


async def quorate(api: Api, *words: object) -> int:
    return await asyncio.to_thread(main, ["--nodes", api.url, *map(str, words)])


def jobs_in(file: Path) -> list[Any]:
    return [*map(json.loads, file.read_bytes().splitlines())]


def at(offset_ms: int) -> datetime:
    return datetime.fromtimestamp((NOW_MS + offset_ms) / 1000, UTC)


async def test_the_search_covers_finished_failed_and_running_jobs(
    api: Api, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(argument_search, "SCANNED_MAX", 2)
    done = await finish(api, "Card DECLINED\nfor Zoë (50%)", payload={"order": 1})
    ids = [await start(api, max_retries=retries) for retries in (0, 3)]
    for job_id in ids:
        await api("PUT", f"/v1/jobs/{job_id}/fail", {"attempt": 1, "error": "x", "log": "declined"})
    running = await start(api)
    api.node.parts.live.add_log(int(running), 1, "declined just now")
    for _ in range(3):
        await finish(api, "accepted")
    async with Client(api.url) as client:
        assert await found(client, log="declined") == [running, *ids[::-1], done]
        assert await found(client, log=["ZOË (50%)", "card"]) == [done]
        assert await found(client, log="declined", argument="order=1") == [done]
        assert await found(client, log="declined", status="failed") == ids[:1]
        assert await found(client, log="de.*ed") == []
    assert await quorate(api, "--json", "jobs", "search", "--log", "zoë") == 0
    assert json.loads(capsys.readouterr().out)["id"] == done
    assert await quorate(api, "jobs", "search") == 2


async def test_both_respect_permissions_tenants_and_encryption(api: Api, file: Path) -> None:
    for tenant in ("red", "default"):
        await api("PUT", f"/v1/tenants/{tenant}/encryption", {})
    red = await finish(api, "private", queue="red.mail", payload="p")
    other = await finish(api, "private", queue="mail.high")
    async with Client(api.url) as anybody:
        admin_key = (await anybody.access.init()).key
    async with Client(api.url, key=admin_key) as admin:
        assert await found(admin, log="private") == [other, red]
        assert await found(admin, log="qbox") == []
        own = await admin.access.create("own", "submitter", tenant="red")
        viewer = await admin.access.create("viewer", "viewer")
    async with Client(api.url, key=own.key) as client:
        assert await found(client, log="private") == [red]
        assert await client.jobs.export(file) == 1
    (job,) = jobs_in(file)
    assert (job["queue"], job["payload"], job["logs"][0]["text"]) == ("mail", "p", "private")
    for path in ("/v1/jobs/search?log=private", "/v1/jobs/export"):
        assert (await api("GET", path, Authorization=f"Bearer {viewer.key}")).status == 403


async def test_duckdb_reads_the_jobs_of_the_period(
    api: Api, file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    duckdb = pytest.importorskip("duckdb", reason="needs pip install --group tables")
    monkeypatch.setattr(job_export, "PAGE_JOBS", 2)
    await finish(api, "too early")
    api.node.wall.advance(1_000)
    ids = [await finish(api, "one\ntwo", payload=each) for each in (1, "text", {"order": [42]})]
    with_line_breaks = b'{"name": "t", "max_retries": 0, "payload": [\r\n1,\n2]}'
    failed = (await api("POST", "/v1/jobs", with_line_breaks)).json["id"]
    await asyncio.sleep(0.1)
    await api("PUT", f"/v1/jobs/{failed}/fail", {"attempt": 1, "error": "x", "log": "oh"})
    await start(api)
    api.node.wall.advance(1_000)
    await finish(api, "too late")
    period = ("--since", at(1_000).isoformat(), "--until", at(2_000).isoformat())
    assert await quorate(api, "jobs", "export", file, *period) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out)["jobs"] == 4
    assert "Erasure and encryption do not cover it" in printed.err
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as database:
        sql = "SELECT id, status, logs[1].text FROM read_json(?)"
        assert database.execute(sql, [str(file)]).fetchall() == [
            (failed, "failed", "oh"),
            *((each, "completed", "one\ntwo") for each in reversed(ids)),
        ]


async def test_the_manuals_duckdb_recipe_filters_jobs_with_mixed_payloads(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    duckdb = pytest.importorskip("duckdb", reason="needs pip install --group tables")
    monkeypatch.chdir(tmp_path)
    payloads = (1, "text", None, [1, "a"], {"order": 42, "Order": "x"}, {"order": [42]})
    async with Client(api.url) as client:
        for day, payload in enumerate(payloads):
            await finish(api, "sent", payload, queue="mail.high", payload=payload)
            await (await client.submit("t", queue="other")).cancel()
            api.node.wall.advance(HOUR_MS)
            await client.jobs.export(f"may-{day}.jsonl", since=at(day * HOUR_MS))
    (recipe,) = re.findall(r"```sql\n(.*?)```", MANUAL_PAGE.read_text(), re.DOTALL)
    counts = {
        "queue LIKE 'mail%'": 6,
        "queue = 'other'": 6,
        "status = 'completed'": 6,
        f"finished_at >= '{at(4 * HOUR_MS):%F %T}'": 4,
        f"finished_at < '{at(4 * HOUR_MS).isoformat()}'": 8,
        "(payload ->> 'order') = '42'": 1,
        "logs[1].text = 'sent'": 6,
    }
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as database:
        assert database.execute(recipe).fetchall() == [("t", 6)]
        for condition, count in counts.items():
            sql = f"SELECT count(*) FROM jobs WHERE {condition}"
            assert database.execute(sql).fetchone() == (count,), condition


async def test_a_dash_exports_to_stdout(
    api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    job_id = await finish(api)
    assert await quorate(api, "jobs", "export", "-") == 0
    assert json.loads(capsys.readouterr().out)["id"] == job_id
    assert await quorate(api, "jobs", "export", "-", "--until", at(HOUR_MS).isoformat()) == 1
    printed = capsys.readouterr()
    assert json.loads(printed.out)["id"] == job_id
    assert "The export is incomplete" in printed.err
    assert [*tmp_path.glob("-*")] == []
    assert await quorate(api, "jobs", "export", "./-") == 0
    assert len(jobs_in(tmp_path / "-")) == 1


async def test_a_closed_pipe_makes_an_export_incomplete(
    api: Api, capsys: pytest.CaptureFixture[str]
) -> None:
    await finish(api)
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as pipe, redirect_stdout(pipe):
        assert await quorate(api, "jobs", "export", "-") == 1
    assert "The export is incomplete" in capsys.readouterr().err


async def assert_incomplete(client: Client, file: Path, reason: str, **filters: Any) -> list[Any]:
    """Returns the jobs that were read nevertheless."""
    file.write_text("an earlier export")
    with pytest.raises(QuorateError, match=reason) as raised:
        await client.jobs.export(file, **filters)
    assert raised.value.code == "export_incomplete"
    assert file.read_text() == "an earlier export"
    return jobs_in(file.with_name("jobs.jsonl.incomplete"))


async def test_expired_jobs_make_only_their_own_period_incomplete(api: Api, file: Path) -> None:
    await finish(api, queue="blue.mail")
    await finish(api, queue="mail")
    api.node.wall.advance(2 * HOUR_MS)
    async with Client(api.url) as client:
        assert await client.jobs.export(file, since="2001-01-01T00:00:00Z") == 2
        parts = api.node.parts
        await parts.history.delete_expired(parts.raft.applied_index, NOW_MS + 2 * HOUR_MS)
        assert len(await assert_incomplete(client, file, "has dropped jobs", since=at(0))) == 1
        assert await client.jobs.export(file, since=at(0), queue="mail") == 1
        assert await client.jobs.export(file, since=at(0), status="failed") == 0
        assert await client.jobs.export(file, since=at(HOUR_MS + 1)) == 0
        assert await client.jobs.export(file) == 1
        await assert_incomplete(client, file, "has not ended", until=at(3 * HOUR_MS))
    assert (await api("GET", "/v1/jobs/export?since=9999-01-01T00:00:00Z")).status == 422
    assert await quorate(api, "jobs", "export", file, "--since", "2001-01-01") == 1


@pytest.mark.parametrize(
    ("prefix", "status", "hours"),
    [("", "", 1), ("", "failed", 9), ("red.", "", 5), ("red.", "failed", 9), ("blue.", "", 1)],
)
def test_only_the_rules_for_the_wanted_jobs_count(prefix: str, status: str, hours: int) -> None:
    rules = map(parse_rule, ("blue.mail:completed=1h", "*:failed=9h", "red.*:*=5h"))
    assert Retention(2 * HOUR_MS, (*rules,)).shortest_ms("", prefix, status) == hours * HOUR_MS


async def test_a_gap_makes_only_its_own_period_incomplete(api: Api, file: Path) -> None:
    await finish(api)
    parts = api.node.parts
    parts.history._missing.gaps.append(HistoryGap(1, 0, 1, NOW_MS))
    api.node.wall.advance(1_000)
    async with Client(api.url) as client:
        assert len(await assert_incomplete(client, file, "has a gap")) == 1
        assert await client.jobs.export(file, since=at(1)) == 0


async def test_data_whose_key_was_deleted_is_reported(api: Api, file: Path) -> None:
    await api("PUT", "/v1/tenants/red/encryption", {})
    job_id = await finish(api, "private", queue="red.mail", payload="p")
    await finish(api, "(encrypted with a key that was deleted)")
    api.node.parts.raft.state.tables.payload_keys.forget("red")
    page = await api.get("/v1/jobs/search?log=private")
    assert (page["items"], page["unreadable"]) == ([], 1)
    async with Client(api.url) as client:
        await assert_incomplete(client, file, f"data of 1 of the jobs .* job {job_id} ")


async def test_large_values_come_from_the_store(api: Api, file: Path, tmp_path: Path) -> None:
    pytest.importorskip("fsspec", reason="needs pip install --group stores")
    address = str(tmp_path / "store")
    reference = await asyncio.to_thread(LargeOutputStore(address).put, 1, 1, b'[\n"large"]')
    await finish(api, output=json.loads(reference))
    async with Client(api.url, large_outputs=address) as client:
        await client.jobs.export(file)
    assert jobs_in(file)[0]["output"] == ["large"]
    async with Client(api.url) as client:
        await assert_incomplete(client, file, "QUORATE_LARGE_OUTPUTS")


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left"), KeyboardInterrupt()])
async def test_a_full_disk_or_an_interruption_leaves_no_file(
    api: Api,
    file: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: BaseException,
) -> None:
    def fail(*arguments: object) -> None:
        raise error

    await finish(api)
    monkeypatch.setattr(job_export, "read", fail)
    assert await quorate(api, "jobs", "export", file) != 0
    assert "The export is incomplete" in capsys.readouterr().err
    assert [*file.parent.glob("jobs*")] == []


async def test_an_export_covers_all_cells(tmp_path: Path, file: Path) -> None:
    key = f"qrt_0_{'ab' * 32}"
    key_file = tmp_path / "admin.key"
    key_file.write_text(key)
    async with (
        local_node(tmp_path / "home", access_key_file=key_file) as home,
        Client(home, key=key, retry_seconds=1) as admin,
    ):
        async with local_node(tmp_path / "c2", access_key_file=key_file) as other:
            await asyncio.sleep(5)  # Both clusters store their first key.
            await admin.cells.add("c2", other)
            await admin.cells.place("red", "c2")
            for queue in ("mail", "red.mail"):
                await (await admin.submit("t", queue=queue)).cancel()
            await asyncio.sleep(1)
            assert await admin.jobs.export(file) == 2
            assert await admin.jobs.export(file, queue="red.mail") == 1
            assert await admin.in_cell("c2").jobs.export(file) == 1
        assert len(await assert_incomplete(admin, file, "in the cell c2")) == 1


@simulation(nodes=3)
async def test_an_export_continues_after_a_change_of_leader(
    cluster: ObservedCluster, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @cluster.app.task()
    async def greet(number: int, ctx: Context) -> None:
        ctx.log(f"hello {number}")

    def kill_first_leader(count: int) -> None:
        if count == 2:
            cluster.kill(0)

    monkeypatch.setattr(job_export, "PAGE_JOBS", 2)
    await cluster.start_worker()
    for number in range(5):
        await (await greet.submit(number)).result()
    jobs = cluster.app.client.jobs
    assert await jobs.export(file, on_progress=kill_first_leader) == 5
    assert [job["payload"] for job in jobs_in(file)] == [4, 3, 2, 1, 0]
    assert [job.payload async for job in jobs.search(log="hello 3")] == [3]
