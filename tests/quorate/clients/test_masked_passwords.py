"""Tests that a password in a node's or a request's URL appears in no error, log or bundle."""

import asyncio
import logging
import tarfile
from pathlib import Path
from typing import Literal

import pytest

from quorate import Client, QuorateError, Worker
from quorate.testing import local_node

NODE = "http://alice:PASSWORD@127.0.0.1:1"  # nobody listens there


def with_password(url: str) -> str:
    return url.replace("://", "://alice:PASSWORD@")


async def test_errors_and_bundles_of_a_client_have_no_password(tmp_path: Path) -> None:
    async with Client(NODE, retry_seconds=0) as client:
        with pytest.raises(QuorateError, match=r"cannot reach http://\(hidden\)@127") as caught:
            await client.jobs.get("1")
        with pytest.raises(QuorateError, match=r"\(hidden\)") as unsaved:
            await client.backups.save(tmp_path / "b.tar")
        manifest = await client.debug.save(tmp_path / "b.tar.gz")
    shown = [repr(caught.value), caught.value.message, str(unsaved.value), str(manifest)]
    assert [text for text in shown if "PASSWORD" in text] == []


async def test_a_bundle_asks_a_node_once_that_is_given_with_a_password(tmp_path: Path) -> None:
    async with local_node() as url, Client(with_password(url)) as client:
        manifest = await client.debug.save(tmp_path / "b.tar.gz")
    (node,) = manifest["nodes"]
    assert node["answered"]
    assert node["folder"] == url.removeprefix("http://").replace(":", "-")
    with tarfile.open(tmp_path / "b.tar.gz") as bundle:
        assert f"quorate-debug/{node['folder']}/debug.json" in bundle.getnames()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_the_logs_of_a_worker_and_of_its_requests_have_no_password(
    protocol: Literal["stream", "poll"], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with local_node() as url, Client(url) as client:
        asked = {"url": with_password(url) + "/livez"}
        nodes = [NODE, with_password(url)]
        async with Worker(nodes=nodes, protocol=protocol, built_in=["http"]):
            fine = await client.submit("http", asked)
            await fine.result()
            bad = await client.submit("http", {"url": asked["url"] + "/nowhere"})
            with pytest.raises(QuorateError, match=r"\(hidden\)@.* answered 404"):
                await bad.result()
        kept = [str(await client.jobs.logs(handle.id)) for handle in (fine, bad)]
    assert "worker" in caplog.text
    assert protocol == "poll" or "-> 200" in kept[0]
    assert [text for text in (caplog.text, *kept) if "PASSWORD" in text] == []


async def test_a_worker_that_finds_no_node_names_them_without_a_password() -> None:
    lines: asyncio.Queue[str] = asyncio.Queue()
    handler = logging.Handler()
    handler.emit = lambda record: lines.put_nowait(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger("quorate.worker")
    logger.addHandler(handler)
    level = logger.level
    logger.setLevel(logging.INFO)
    try:
        async with Worker(nodes=[NODE]):
            assert "none of http://(hidden)@127.0.0.1:1 answers" in await lines.get()
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
