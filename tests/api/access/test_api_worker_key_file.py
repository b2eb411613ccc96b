"""Tests that a leader adds the key in `worker_key_file` once, and never revives it."""

import asyncio
from pathlib import Path

import pytest
from api_fakes import Api, serving

from cluster.api.auth.auth_middleware import AUTH_MIDDLEWARE
from cluster.machine.stored.access.tables import REVOKED_RETENTION_MS
from cluster.services.access.bootstrap_admin_key import (
    WORKER_KEY_SETTING,
    add_worker_key,
    read_first_key,
)
from cluster.startup.preflight import NodeStartError
from quorate import Client, Context, Scheduler, Worker
from quorate.testing import local_node

ADMIN_KEY, WORKER_KEY = "qrt_0_" + "5e" * 32, "qrt_w1_" + "7a" * 32
WORKER = {"Authorization": f"Bearer {WORKER_KEY}"}


def written(file: Path, key: str) -> Path:
    file.write_text(f"{key}\n")
    return file


async def start_with_file(api: Api, folder: Path) -> asyncio.Task[None]:
    key = read_first_key(written(folder / "worker.key", WORKER_KEY), WORKER_KEY_SETTING)
    task = asyncio.create_task(add_worker_key(api.node.parts, key))
    await asyncio.sleep(1)
    return task


async def opened(api: Api) -> dict[str, str]:
    return {"Authorization": f"Bearer {(await api('POST', '/v1/access/init')).json['key']}"}


@pytest.mark.parametrize("is_revoked", [True, False])
async def test_an_ended_key_is_never_revived(
    tmp_path: Path, is_revoked: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as api:
        admin = await opened(api)
        (await start_with_file(api, tmp_path)).cancel()
        assert (await api.get("/v1/access", **WORKER))["role"] == "worker"
        if is_revoked:
            await api("DELETE", "/v1/keys/w1", **admin)
        else:
            await api("POST", "/v1/keys/w1/rotate", {"overlap_seconds": 0}, **admin)
        restarted = await start_with_file(api, tmp_path)
        assert (await api("GET", "/v1/jobs", **WORKER)).status == 401
        await asyncio.wait_for(restarted, 1)
        api.node.wall.advance(2 * REVOKED_RETENTION_MS)
        await api("POST", "/v1/jobs", {"name": "t"}, **admin)
        assert (await start_with_file(api, tmp_path)).done()
        assert (await api("GET", "/v1/jobs", **WORKER)).status == 401
    assert "key w1 was revoked or has another secret" in caplog.text


async def test_the_key_is_added_once_keys_are_on(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        adding = await start_with_file(api, tmp_path)
        assert not api.node.writes
        await opened(api)
        await asyncio.wait_for(adding, 1)
        assert (await api.get("/v1/access", **WORKER))["role"] == "worker"


async def test_the_key_gets_a_retryable_error_until_it_is_added(tmp_path: Path) -> None:
    async with serving(tmp_path) as api:
        file = written(tmp_path / "worker.key", WORKER_KEY)
        api.client.app[AUTH_MIDDLEWARE].worker_key = read_first_key(file, WORKER_KEY_SETTING)
        admin = await opened(api)
        assert (await api("GET", "/v1/jobs", **WORKER)).code == "not_ready"
        wrong = {"Authorization": f"Bearer {WORKER_KEY[:-1]}0"}
        assert (await api("GET", "/v1/jobs", **wrong)).code == "unauthorized"
        await start_with_file(api, tmp_path)
        await api("DELETE", "/v1/keys/w1", **admin)
        assert (await api("GET", "/v1/jobs", **WORKER)).code == "unauthorized"


async def test_the_admin_key_is_refused_as_the_workers_key(tmp_path: Path) -> None:
    file = written(tmp_path / "admin.key", ADMIN_KEY)
    with pytest.raises(NodeStartError, match="have the same id"):
        async with local_node(access_key_file=file, worker_key_file=file):
            pass


async def test_the_key_is_enough_for_the_worker_of_an_application(tmp_path: Path) -> None:
    files = {
        "access_key_file": written(tmp_path / "admin.key", ADMIN_KEY),
        "worker_key_file": written(tmp_path / "worker.key", WORKER_KEY),
    }
    async with local_node(**files) as url, Client(url, key=ADMIN_KEY) as admin:
        app = Scheduler(url, name="shop", key=WORKER_KEY)

        @app.task(name="double")
        async def double(number: int) -> int:
            return 2 * number

        @app.task(name="order")
        async def order(ctx: Context) -> int:
            child = await double.submit(await ctx.run("pick", lambda: 21))
            return await child.result()

        app.cron("0 3 * * *")(order)
        async with Worker(app):
            assert await (await admin.submit("order")).result(timeout=60) == 42
            assert len(await admin.schedules.list()) == 1
        await app.close()
