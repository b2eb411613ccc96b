"""Tests that a cluster with `access_key_file` always requires a key, and tests recovery keys."""

import asyncio
from pathlib import Path

import pytest
from acceptor_rig import Served, post
from api_fakes import serving

from cluster.services.access.bootstrap_admin_key import (
    RECOVERY_KEY_SETTING,
    add_recovery_key,
    enable_access_control,
    read_first_key,
)
from cluster.startup.preflight import NodeStartError

KEY = "qrt_0_" + "5e" * 32


async def test_requests_are_refused_even_before_the_first_key_is_stored(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_text(f"{KEY}\n")
    shown = {"Authorization": f"Bearer {KEY}"}
    async with serving(tmp_path, access_key_file=file) as api:
        assert (await api("GET", "/v1/jobs")).status == 401
        early = await api("GET", "/v1/jobs", **shown)  # a valid key gets a retryable error
        assert (early.status, early.code) == (503, "not_ready")
        assert (await api("POST", "/v1/access/init")).code == "conflict"
        assert not api.node.writes
        unready = await api("GET", "/readyz")
        assert unready.status == 503 and "first_key_known" in unready.json["detail"]
        async with asyncio.timeout(60):
            await enable_access_control(api.node.parts, read_first_key(file))
        assert (await api("GET", "/v1/jobs")).status == 401
        assert (await api("GET", "/readyz")).status == 200
        me = await api.get("/v1/access", **shown)
        assert (me["role"], me["key_id"]) == ("admin", "0")
        (entry,) = (await api.get("/v1/audit", **shown))["items"]
        assert entry["by"] == "access_key_file (0)"


async def test_a_recovery_key_file_adds_an_admin_key(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_text(KEY)
    shown = {"Authorization": f"Bearer {KEY}"}
    async with serving(tmp_path) as api:
        await api("POST", "/v1/access/init", {})
        assert (await api("GET", "/v1/keys", **shown)).status == 401
        async with asyncio.timeout(60):
            await add_recovery_key(api.node.parts, read_first_key(file, RECOVERY_KEY_SETTING))
        assert len((await api.get("/v1/keys", **shown))["items"]) == 2


async def test_a_recovery_key_with_the_id_of_another_key_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.write_text(KEY)
    second.write_text("qrt_0_" + "7a" * 32)
    async with serving(tmp_path) as api, asyncio.timeout(60):
        await enable_access_control(api.node.parts, read_first_key(first))
        await add_recovery_key(api.node.parts, read_first_key(second, RECOVERY_KEY_SETTING))
    assert "already has another key with the id 0" in caplog.text
    assert "qrt_$(openssl rand -hex 4)_" in caplog.text


async def test_fast_connections_submit_nothing_before_the_first_key(served: Served) -> None:
    served.acceptor._keyring._is_closed = True
    lane = await served.connect()
    lane.send(post())
    await lane.answer()
    assert served.acceptor.submitted_total == 0


@pytest.mark.parametrize("text", ["", "secret", KEY[:-30], KEY.upper()])
def test_an_invalid_key_file_is_refused_with_a_hint(text: str, tmp_path: Path) -> None:
    file = tmp_path / "key"
    with pytest.raises(NodeStartError, match="cannot be read"):
        read_first_key(file)
    file.write_text(text)
    with pytest.raises(NodeStartError, match="openssl rand -hex 32"):
        read_first_key(file)
