"""Sensors defer their job until a condition holds, and give up after their timeout."""

import asyncio
import sqlite3
import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from datetime import date, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorate import JobFailed, NonRetryable, QuorateError, RetryLater, Scheduler, sensors
from quorate.application.context import CURRENT, Context
from quorate.testing import eager, simulated


@pytest.fixture
def app() -> Scheduler:
    return Scheduler("http://127.0.0.1:1", name="shop", retry_seconds=0)


async def check(sensor: sensors.Sensor[Any]) -> Any:
    """Checks once with `wait` and once with `wait_sync`. Returns the result or the wait reason."""
    context, found = Context(1, 1, "t"), []
    token = CURRENT.set(lambda: context)
    waits: list[Callable[[], Any]] = [
        lambda: sensor.wait(timeout="1h"),
        lambda: asyncio.to_thread(sensor.wait_sync, timeout="1h"),
    ]
    try:
        for wait in waits:
            try:
                found.append(await wait())
            except RetryLater as later:
                found.append(str(later))
    finally:
        CURRENT.reset(token)
    assert found[0] == found[1]
    return found[0]


@pytest.mark.parametrize("scheme", ["", "file://"])
async def test_a_file_sensor_returns_the_matching_paths(tmp_path: Path, scheme: str) -> None:
    if scheme:
        pytest.importorskip("fsspec")
    pattern, exact = (sensors.file(f"{scheme}{tmp_path}/day/{n}") for n in ("*.csv", "a.csv"))
    assert await check(pattern) == f"waiting for {scheme}{tmp_path}/day/*.csv"
    assert (await check(exact)).startswith("waiting")
    (tmp_path / "day").mkdir()
    for name in ("b.csv", "a.csv", "c.txt"):
        (tmp_path / "day" / name).touch()
    assert await check(pattern) == [f"{scheme}{tmp_path}/day/{n}.csv" for n in "ab"]
    assert await check(exact) == [f"{scheme}{tmp_path}/day/a.csv"]


@pytest.mark.parametrize("scheme", ["", "file://"])
async def test_a_recursive_pattern_waits_for_a_file(tmp_path: Path, scheme: str) -> None:
    if scheme:
        pytest.importorskip("fsspec")
    sensor = sensors.file(f"{scheme}{tmp_path}/day/**")
    assert "waiting for" in await check(sensor)
    (tmp_path / "day/eu").mkdir(parents=True)
    (tmp_path / "day/link").symlink_to("nowhere")
    assert "waiting for" in await check(sensor)
    assert "waiting for" in await check(sensors.file(f"{scheme}{tmp_path}/day/l*"))
    (tmp_path / "day/eu/a.csv").touch()
    assert await check(sensor) == [f"{scheme}{tmp_path}/day/eu/a.csv"]


@pytest.mark.parametrize("scheme", ["", "file://"])
async def test_a_file_sensor_skips_hidden_names(tmp_path: Path, scheme: str) -> None:
    if scheme:
        pytest.importorskip("fsspec")
    for name in (".hidden", "_temporary", "day"):
        (tmp_path / name).mkdir()
    for name in (".a.csv.part", "_SUCCESS", "_temporary/a.csv"):
        (tmp_path / name).touch()
    root = f"{scheme}{tmp_path}"
    assert await check(sensors.file(f"{root}/*")) == [f"{root}/_SUCCESS", f"{root}/day"]
    assert await check(sensors.file(f"{root}/**")) == [f"{root}/_SUCCESS"]
    assert await check(sensors.file(f"{root}/**/")) == [f"{root}/day/"]


async def test_the_marker_of_an_empty_folder_is_no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    store = type(pytest.importorskip("fsspec").filesystem("memory"))
    names = ["/day/"]  # as s3fs lists it

    def ls(*args: Any, **options: Any) -> list[dict[str, Any]]:
        return [{"name": name, "type": "file", "size": 0} for name in names]

    monkeypatch.setattr(store, "ls", ls)
    sensor = sensors.file("memory:///day/**")
    assert "waiting for" in await check(sensor)
    names.append("/day/_SUCCESS")
    assert await check(sensor) == ["memory:///day/_SUCCESS"]


async def test_an_sql_sensor_waits_for_a_true_value(tmp_path: Path) -> None:
    address = f"sqlite:///{tmp_path}/shop.db"
    sensor = sensors.sql(address, "SELECT count(*) FROM orders WHERE day = ?", ["monday"])
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as database:
        database.execute("CREATE TABLE orders (day)")
        assert await check(sensor) == f"waiting for a query on {address}"
        database.execute("INSERT INTO orders VALUES ('monday')")
    assert await check(sensor) == (1,)
    assert (await check(sensors.sql(address, "SELECT 1 WHERE 0"))).startswith("waiting")
    with pytest.raises(sqlite3.OperationalError):
        await check(sensors.sql(address, "SELECT 1 FROM missing"))
    with pytest.raises(NonRetryable, match="not a database address"):
        await check(sensors.sql("shop", "SELECT 1"))


async def test_an_sql_sensor_reads_duckdb(tmp_path: Path) -> None:
    pytest.importorskip("duckdb").connect(str(tmp_path / "warehouse.db")).close()
    address = f"duckdb:///{tmp_path}/warehouse.db"
    assert await check(sensors.sql(address, "SELECT ? > 1", [2])) == (True,)


async def test_an_sql_sensor_binds_named_parameters(tmp_path: Path) -> None:
    (tmp_path / "shop.db").touch()
    sensor = sensors.sql(f"sqlite:///{tmp_path}/shop.db", "SELECT :day", {"day": "monday"})
    assert await check(sensor) == ("monday",)


async def test_an_sql_sensor_waits_while_duckdb_is_locked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    duckdb = pytest.importorskip("duckdb")
    (tmp_path / "warehouse.db").touch()
    locked = duckdb.IOException("Could not set lock on file")
    one_try_for_each_check = Mock(side_effect=[locked, locked, AssertionError])
    monkeypatch.setattr(duckdb, "connect", one_try_for_each_check)
    assert "has locked" in await check(
        sensors.sql(f"duckdb:///{tmp_path}/warehouse.db", "SELECT 1")
    )


@pytest.fixture
def mysql_connect(monkeypatch: pytest.MonkeyPatch) -> Mock:
    connect = Mock()
    connect().get_server_info.return_value = "8.4.0"
    connect().cursor().fetchone.return_value = None
    monkeypatch.setattr(pytest.importorskip("pymysql"), "connect", connect)
    return connect


async def test_a_mysql_bit_of_zero_is_false(mysql_connect: Mock) -> None:
    sensor = sensors.sql("mysql://db/shop", "SELECT is_ready FROM loads")
    mysql_connect().cursor().fetchone.return_value = (b"\0",)
    assert await check(sensor) == "waiting for a query on mysql://db/shop"
    mysql_connect().cursor().fetchone.return_value = (b"\1",)
    assert await check(sensor) == (b"\1",)


@pytest.mark.parametrize(("options", "seconds"), [("", 600), ("?read_timeout=5", 5)])
async def test_a_mysql_query_may_be_slow(mysql_connect: Mock, options: str, seconds: int) -> None:
    await check(sensors.sql(f"mysql://db/shop{options}", "SELECT count(*) FROM orders"))
    assert mysql_connect.call_args.kwargs["read_timeout"] == seconds


@pytest.fixture
async def url() -> AsyncIterator[str]:
    async def answer(request: web.Request) -> web.Response:
        return web.json_response(False, status=int(request.match_info["status"]))

    async def encoded(request: web.Request) -> web.Response:
        body = '"Müller"'.encode(request.match_info["encoding"])
        return web.Response(
            body=body, content_type="application/json", charset=request.query.get("charset")
        )

    application = web.Application()
    application.router.add_get("/encoded/{encoding}", encoded)
    application.router.add_get("/{status}", answer)
    async with TestServer(application) as server:
        yield str(server.make_url("/"))


@pytest.mark.real
async def test_an_http_sensor_waits_for_success(url: str) -> None:
    assert await check(sensors.http(f"{url}200")) is False
    for status in (202, 404, 503):
        waiting = await check(sensors.http(f"{url}{status}?token=secret"))
        assert waiting == f"waiting for {url}{status} (the server answered with status {status})"
    assert "does not meet" in await check(sensors.http(f"{url}200", until=bool))
    assert await check(sensors.http(f"{url}202", until=lambda body: body is False)) is False
    with pytest.raises(QuorateError, match="status 403"):
        await check(sensors.http(f"{url}403"))


@pytest.mark.real
async def test_an_http_sensor_decodes_a_body_exactly_or_fails(url: str) -> None:
    for path in ("utf-8-sig", "utf-16", "latin-1?charset=iso-8859-1"):
        assert await check(sensors.http(f"{url}encoded/{path}")) == "Müller"
    with pytest.raises(NonRetryable, match="the text is not UTF-8"):
        await check(sensors.http(f"{url}encoded/latin-1"))
    with pytest.raises(NonRetryable, match="the charset 'none-such' is not known"):
        await check(sensors.http(f"{url}encoded/utf-8?charset=none-such"))


@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize("make", [int, float, str, list, dict, set, lambda: map(str, [])])
async def test_an_empty_result_does_not_pass(make: Callable[[], Any], kind: str) -> None:
    async def make_later() -> Any:
        return make()

    sensor = sensors.Sensor("exports", make if kind == "plain" else make_later)
    with pytest.raises(NonRetryable, match=r"None or False to keep waiting.*True"):
        await sensor.wait(timeout="1h")
    with pytest.raises(NonRetryable, match="None or False"):
        await asyncio.to_thread(sensor.wait_sync, timeout="1h")


async def test_the_results_of_pathlib_and_numpy_are_understood(tmp_path: Path) -> None:
    numpy = pytest.importorskip("numpy")
    files = sensors.Sensor("exports", lambda: tmp_path.glob("*.csv"))
    with pytest.raises(NonRetryable, match="empty"):
        await files.wait(timeout="1h")
    (tmp_path / "a.csv").touch()
    assert [*await files.wait(timeout="1h")] == [tmp_path / "a.csv"]
    assert await check(sensors.Sensor("rows", numpy.zeros(2).any)) == "waiting for rows"
    assert len(await sensors.Sensor("rows", lambda: numpy.zeros(2)).wait(timeout="1h")) == 2


def test_bad_times_fail_the_job_at_once(app: Scheduler) -> None:
    @app.task()
    def arrived(every: Any) -> int:
        return sensors.Sensor("it", lambda: 1).wait_sync(timeout="1h", every=every)

    with eager(app):
        assert arrived.submit_sync("1m").result() == 1
        for every in (0, "often"):
            with pytest.raises(JobFailed, match="sensor"):
                arrived.submit_sync(every).result()


def test_the_timeout_spans_attempts_and_starts_anew_for_a_retried_dead_letter(
    app: Scheduler,
) -> None:
    checks: list[float] = []

    async def never() -> None:
        checks.append(time.time())

    @app.task(max_retries=3)
    async def arrived() -> None:
        await sensors.Sensor("the export", never).wait(timeout="1h", every="25m")

    async def live() -> None:
        async with simulated(app, seed=1, faults={"kill_leader": "40m"}) as world:
            handle = await arrived.submit()
            for _ in range(2):
                await world.run("2h")
                with pytest.raises(JobFailed, match="Gave up waiting for the export after 3600"):
                    await handle.result()
                assert [round((at - checks[0]) / 60) for at in checks] == [0, 25, 50, 60]
                checks.clear()
                await app.client.jobs.retry(handle.id)

    asyncio.run(live())


def test_a_run_waits_for_all_runs_of_another_schedule_on_its_date(app: Scheduler) -> None:
    ends: list[tuple[str, Any, int]] = []

    @app.cron("0 6,18 * * *")
    @app.task()
    async def upstream(ctx: Context) -> None:
        ends.append(("upstream", ctx.run_date, 1))

    @app.cron("0 2 * * *", id="awaits")
    @app.task()
    async def awaits(ctx: Context) -> None:
        sensor = sensors.schedule_run(app, "upstream", ctx.run_date)
        runs = await sensor.wait(timeout="20h", every="3h")
        ends.append(("awaits", ctx.run_date, len(runs)))

    async def live() -> None:
        async with simulated(app, seed=1) as world:
            await world.run("2d")

    asyncio.run(live())
    at, (_, day, count) = next((n, end) for n, end in enumerate(ends) if end[0] == "awaits")
    assert (ends[at - 2 : at], count) == ([("upstream", day, 1)] * 2, 2)


def test_a_failed_run_of_the_other_schedule_can_end_the_wait(app: Scheduler) -> None:
    @app.task(max_retries=0)
    def upstream() -> None:
        raise OSError("broken")

    @app.task()
    def awaits(day: date | None, at: datetime | None = None) -> None:
        sensors.schedule_run(app, "up", at or day, fail_fast=True).wait_sync(timeout="1h")

    with eager(app):
        client, thread = app.sync_parts()
        thread.call(client.schedules.put("up", "upstream", schedule="0 2 * * *", max_retries=0))
        thread.call(client.schedules.trigger("up"))
        (run,) = thread.call(client.schedules.dates("up")).items
        for day, message in ((run.date, "status is failed"), (None, "Pass the date")):
            with pytest.raises(JobFailed, match=message):
                awaits.submit_sync(day).result()
        with pytest.raises(JobFailed, match="status is failed"):
            awaits.submit_sync(None, run.nominal_at).result()


def test_a_run_waits_until_a_backfill_has_run_the_whole_date(app: Scheduler) -> None:
    @app.task()
    async def upstream() -> None:
        pass

    @app.task()
    async def awaits(day: date) -> int:
        return len(await sensors.schedule_run(app, "up", day).wait(timeout="1h", every=10))

    async def live() -> None:
        async with simulated(app, seed=1) as world:
            schedules = app.client.schedules
            await schedules.put("up", "upstream", schedule="0 */6 * * *", paused=True)
            day = date(2020, 3, 1)
            await schedules.backfill("up", day, day, per_minute=1)
            handle = await awaits.submit(day)
            await world.run("10m")
            assert await handle.result() == 4

    asyncio.run(live())


def test_a_plain_check_runs_in_simulated_time(app: Scheduler) -> None:
    """Otherwise the simulated time runs on while the check's thread starts."""

    @app.task()
    async def lag() -> float:
        checked_at = await sensors.Sensor("the clock", time.time).wait(timeout=60)
        return time.time() - checked_at

    async def live() -> None:
        async with simulated(app, seed=1):
            assert 0 <= await (await lag.submit()).result(60) < 1

    asyncio.run(live())
