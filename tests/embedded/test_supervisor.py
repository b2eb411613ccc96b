"""Tests the supervisor of an embedded node: retries, health, https and fallback addresses."""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from cluster.services.nodes.health import failing_checks
from quorate import Context, Embedded, Scheduler, embedded
from quorate.cli.access import certificates
from quorate.node import NodeStartError, Settings
from quorate.testing import free_port


def application() -> Scheduler:
    app = Scheduler(name="shop")

    @app.task()
    async def double(number: int, ctx: Context) -> int:
        await ctx.sleep("pause", 0.01)
        return await ctx.run("double", lambda: 2 * number)

    return app


def address() -> str:
    return f"127.0.0.1:{free_port()}"


def settings_in(folder: Path, **values: Any) -> Settings:
    return Settings(data=folder, fsync=False, **{"listen": address(), "http": address(), **values})


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(90):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def runs_a_job(host: Embedded) -> bool:
    job = await host.app.submit("double", 4)
    return bool(await job.result(60) == 8)


def break_node(host: Embedded) -> None:
    assert host.node is not None
    host.node._fail("the disk has failed")


def block_starts(folder: Path) -> Path:
    """No node starts from the folder while the returned file exists."""
    marker = folder / "unfinished"
    marker.touch()
    return marker


@asynccontextmanager
async def three_hosts(folder: Path) -> AsyncIterator[list[Embedded]]:
    """Only the first host has a worker."""
    peers = (address(), address(), address())
    async with AsyncExitStack() as stack:
        hosts = []
        for number in (2, 1, 0):
            settings = settings_in(folder / str(number), listen=peers[number], peers=peers)
            host = embedded(application(), settings=settings, worker=number == 0)
            hosts.insert(0, await stack.enter_async_context(host))
        await asyncio.gather(*(host.ready() for host in hosts))
        yield hosts


async def test_a_failed_takeover_is_reported_and_retried(tmp_path: Path) -> None:
    settings = settings_in(tmp_path)
    first = await embedded(application(), settings=settings, worker=False).__aenter__()
    async with embedded(application(), settings=settings) as second:
        marker = block_starts(tmp_path)
        await first.__aexit__()
        assert "unfinished" in str(await second.ended())
        # If a new process raised an error now, gunicorn would stop the whole service.
        async with embedded(application(), settings=settings) as third:
            assert "unfinished" in str(third.failure)
            marker.unlink()
            await until(lambda: second.failure is None and third.failure is None)
            assert await runs_a_job(third)
    assert await second.ended() is None


async def test_the_first_process_raises_if_the_node_cannot_start(tmp_path: Path) -> None:
    block_starts(tmp_path)
    for _ in range(2):
        with pytest.raises(NodeStartError, match="unfinished"):
            await embedded(application(), settings=settings_in(tmp_path)).__aenter__()


async def test_a_failed_node_restarts_with_its_jobs(tmp_path: Path) -> None:
    async with embedded(application(), settings=settings_in(tmp_path)) as host:
        job = await host.app.submit("double", 4, delay=2)
        break_node(host)
        assert "the disk has failed" in str(await host.ended())
        assert await job.result(60) == 8
        await until(lambda: host.failure is None)


async def test_no_empty_node_replaces_one_whose_data_is_gone(tmp_path: Path) -> None:
    folder = tmp_path / "jobs"
    async with embedded(application(), settings=settings_in(folder), worker=False) as host:
        await host.ready()
        break_node(host)
        await host.ended()
        shutil.rmtree(folder)
        folder.mkdir()
        await asyncio.sleep(5)
        assert "has been emptied" in str(host.failure)
        assert not (folder / "journal").exists()


async def test_a_takeover_at_another_address_moves_the_worker(tmp_path: Path) -> None:
    settings = settings_in(tmp_path)
    moved = settings_in(tmp_path, listen=settings.listen)
    first = await embedded(application(), settings=settings, worker=False).__aenter__()
    async with embedded(application(), settings=moved) as second:
        await first.__aexit__()
        await until(lambda: second.url == f"http://{moved.http}")
        assert await runs_a_job(second)


@pytest.mark.parametrize("secret", [None, "another secret that is long enough"])
async def test_each_process_of_a_refused_replica_reports_it(
    tmp_path: Path, secret: str | None
) -> None:
    peers = (address(), address(), address())
    fourth = settings_in(tmp_path / "fourth", peers=peers, cluster_secret=secret)
    async with AsyncExitStack() as stack:

        async def start(settings: Settings) -> Embedded:
            host = embedded(application(), settings=settings, worker=False)
            return await stack.enter_async_context(host)

        refused = [await start(fourth), await start(fourth)]
        await asyncio.sleep(2)
        assert not any(host.failure for host in refused)  # Absent peers are no failure.
        members = [
            await start(settings_in(tmp_path / str(number), listen=own, peers=peers))
            for number, own in enumerate(peers)
        ]
        await until(lambda: all(host.failure for host in refused))
        assert all("--join" in str(host.failure) for host in refused)
        assert not any(host.failure for host in members)


async def test_new_nodes_say_whom_they_wait_for_and_found_no_second_cluster(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    peers = (address(), address(), address())
    old = embedded(application(), settings=settings_in(tmp_path / "0", listen=peers[0]))
    async with old:
        await old.ready()
    second, third = (
        embedded(application(), settings=settings_in(tmp_path / own, listen=own, peers=peers))
        for own in peers[1:]
    )
    async with second, third:
        await asyncio.sleep(10)
        assert second.node is not None
        assert f"waits for {peers[0]}," in caplog.text
        assert f"waits for {peers[0]}," in failing_checks(second.node.parts)
        async with old:
            await until(lambda: second.failure and third.failure)
            assert "--join" in str(second.failure)
            assert old.failure is None


async def test_handshakes_that_fail_while_the_node_starts_are_no_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = settings_in(tmp_path, peers=(address(), address()))
    async with embedded(application(), settings=settings, worker=False) as host:
        assert host.node is not None
        consensus = host.node.raft.consensus
        peers = [replace(peer, refusal="the TLS handshake failed") for peer in consensus.peers()]
        monkeypatch.setattr(consensus, "peers", lambda: peers)
        await asyncio.sleep(4)
        assert host.failure is None
        await until(lambda: host.failure)


async def test_a_service_uses_the_peers_while_its_node_is_down(tmp_path: Path) -> None:
    async with three_hosts(tmp_path) as (host, *_):
        await asyncio.sleep(2)
        block_starts(tmp_path / "0")
        break_node(host)
        await host.ended()
        assert await runs_a_job(host)
        async with embedded(application(), data=tmp_path / "0", worker=False) as late:
            assert await runs_a_job(late)
            assert late.failure is not None


@pytest.mark.parametrize("built_in", [(), ("command",)])
async def test_the_task_command_is_off_by_default(tmp_path: Path, built_in: tuple[str]) -> None:
    async with embedded(application(), settings=settings_in(tmp_path), built_in=built_in) as host:
        assert await runs_a_job(host)
        (worker,) = (await host.app.client.transport.json("GET", "/v1/workers"))["items"]
        assert ("command" in worker["tasks"]) == bool(built_in)


async def test_a_bad_option_leaves_no_node_running(tmp_path: Path) -> None:
    settings = settings_in(tmp_path)
    with pytest.raises(ValueError, match="no built-in task is named shell"):
        await embedded(application(), settings=settings, without=["shell"]).__aenter__()
    with pytest.raises(ValueError, match='False, True or "node"'):
        embedded(application(), settings=settings, thread="nodes")
    async with embedded(application(), settings=settings) as host:
        assert host.node is not None


@pytest.mark.real
async def test_only_the_node_moves_to_a_thread(tmp_path: Path) -> None:
    app = application()
    own_loop = asyncio.get_running_loop()

    @app.task()
    async def is_on_own_loop() -> bool:
        return asyncio.get_running_loop() is own_loop

    async with embedded(app, settings=settings_in(tmp_path), thread="node") as host:
        # The node accepts a job while this loop is blocked.
        submitter = threading.Thread(target=lambda: is_on_own_loop.submit_sync(key="one"))
        submitter.start()
        submitter.join()
        (job,) = (await app.client.transport.json("GET", "/v1/jobs"))["items"]
        assert await app.handle(job["id"]).result(60) is True
    assert (await host.ended(), host.node) == (None, None)


def https_settings(folder: Path, host_name: str) -> Settings:
    authority = certificates.make_authority(timedelta(days=90))
    pair = certificates.issue(authority, [f"{host_name}:7001"], [], timedelta(days=60))
    contents = {
        "http_tls_ca": authority.certificate_pem(),
        "http_tls_cert": pair.certificate_pem(),
        "http_tls_key": pair.key_pem(),
    }
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    port = free_port()
    files = {name: folder / name for name in contents}
    return settings_in(
        folder / "jobs", http=f"127.0.0.1:{port}", advertise_http=f"localhost:{port}", **files
    )


@pytest.mark.real
async def test_all_processes_use_https_and_trust_the_nodes_authority(tmp_path: Path) -> None:
    settings = https_settings(tmp_path, "localhost")
    async with (
        embedded(application(), settings=settings) as first,
        embedded(application(), data=settings.data, worker=False) as second,
    ):
        assert first.url == second.url == f"https://{settings.advertise_http}"
        await second.ready()
        assert await runs_a_job(second)
        assert (first.failure, second.failure) == (None, None)


@pytest.mark.real
async def test_a_certificate_that_the_application_refuses_is_a_failure(tmp_path: Path) -> None:
    settings = https_settings(tmp_path, "elsewhere.invalid")
    async with embedded(application(), settings=settings, worker=False) as host:
        await until(lambda: host.failure)
        assert "not valid for 'localhost'" in str(host.failure)


async def test_a_node_that_cannot_join_lets_its_service_start_and_stop(tmp_path: Path) -> None:
    secret = "a secret that is long enough"
    first = settings_in(tmp_path / "first")
    joining = settings_in(tmp_path / "new", join=True, peers=(first.listen,), cluster_secret=secret)
    async with asyncio.timeout(90):
        async with embedded(application(), settings=joining) as host:
            assert "does not answer" in str(host.failure)
        async with embedded(application(), settings=joining, worker=False) as host:
            async with embedded(application(), settings=first, worker=False):
                await until(lambda: "cluster secret" in str(host.failure))
            corrected = settings_in(first.data, listen=first.listen, cluster_secret=secret)
            async with embedded(application(), settings=corrected, worker=False):
                await until(lambda: host.node is not None and host.failure is None)


@pytest.mark.parametrize("has_worked", [False, True])
async def test_a_refused_key_is_a_failure_until_its_file_is_corrected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_worked: bool
) -> None:
    admin_key = "qrt_0_" + "ab" * 32
    (tmp_path / "admin.key").write_text(admin_key)
    key_file = tmp_path / "service.key"
    key_file.write_text(admin_key if has_worked else "qrt_1_" + "a" * 64)
    monkeypatch.setenv("QUORATE_KEY_FILE", str(key_file))
    settings = settings_in(tmp_path / "jobs", access_key_file=tmp_path / "admin.key")
    async with embedded(application(), settings=settings) as host:
        if has_worked:
            assert await runs_a_job(host)
            key_file.write_text("qrt_1_" + "a" * 64)
        await until(lambda: " key" in str(host.failure))
        key_file.write_text(admin_key + "\n")
        await until(lambda: host.failure is None)
        assert await runs_a_job(host)
