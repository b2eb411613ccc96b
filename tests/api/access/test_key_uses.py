"""API keys show their last use, and a revoked or expired key is reported while it is presented."""

import asyncio
from typing import Any

import pytest
from api_fakes import Api
from tenants_rig import Headers, Tenants

from cluster.api.auth.key_use_reporting import PATH, REPORT_INTERVAL_S
from cluster.api.http.caller_address import CALLER_HEADER, _signed
from cluster.machine.stored.access import tables as access_tables
from cluster.machine.stored.access.commands import StoreKeyUses
from cluster.machine.stored.access.tables import LastUses, RevokedKeys

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


def id_of(key: Headers) -> str:
    return key["Authorization"].split("_")[1]


async def listed(tenants: Tenants, key: Headers) -> Any:
    keys = (await tenants.get("cluster", "/v1/keys"))["items"]
    return next(each for each in keys if each["id"] == id_of(key))


async def use_from(api: Api, key: Headers, address: str) -> int:
    """Sends a request as a follower would forward it, and returns the status."""
    signed = _signed(api.node.raft.state.tables.access.opening.node_secret, address)
    return (await api("GET", "/v1/jobs", **key, **{CALLER_HEADER: signed})).status


async def notices(tenants: Tenants, who: str = "cluster") -> list[str]:
    page = await tenants.get(who, "/v1/problems?consistency=linearizable")
    assert "ended_key_presented" not in [each["kind"] for each in page["items"]]
    return [each["text"] for each in page["notices"] if each["kind"] == "ended_key_presented"]


async def revoke(tenants: Tenants, key: Headers) -> None:
    assert (await tenants("cluster", "DELETE", f"/v1/keys/{id_of(key)}")).status == 204


def stored_addresses(api: Api, key: Headers) -> list[str]:
    commands = [each for each in api.node.log.commands() if isinstance(each, StoreKeyUses)]
    return [use.address for each in commands for use in each.uses if use.id == id_of(key)]


async def test_a_new_address_shows_at_once_and_is_stored_hourly(api: Api, tenants: Tenants) -> None:
    key = await tenants.key("red", role="viewer")
    assert (await listed(tenants, key))["last_used_at"] is None
    cache_token = api.node.raft.state.tables.keys.cache_token
    for address in ("192.0.2.1", "192.0.2.2", "192.0.2.3"):
        api.node.wall.advance(60_000)
        await use_from(api, key, address)
        assert (await listed(tenants, key))["last_used_from"] == address
        await asyncio.sleep(2 * REPORT_INTERVAL_S)
    assert stored_addresses(api, key) == ["192.0.2.1"]
    used_at = (await listed(tenants, key))["last_used_at"]

    api.node.wall.advance(HOUR_MS)
    await asyncio.sleep(HOUR_MS / 1000)
    assert stored_addresses(api, key) == ["192.0.2.1", "192.0.2.3"]
    assert id_of(key) not in api.node.parts.key_sightings.uses
    assert (await listed(tenants, key))["last_used_at"] == used_at
    assert api.node.raft.state.tables.keys.cache_token is cache_token


async def test_a_client_cannot_choose_its_address(api: Api, tenants: Tenants) -> None:
    key = await tenants.key("red", role="viewer")
    headers = {CALLER_HEADER: "192.0.2.9 00", "X-Forwarded-For": "192.0.2.9", "X-Forwarded-By": "n"}
    await api("GET", "/v1/jobs", **key, **headers)
    assert (await listed(tenants, key))["last_used_from"] == "127.0.0.1"
    report = {"uses": [[id_of(key), 1, "192.0.2.9"]]}
    assert (await tenants("cluster", "POST", PATH, report)).status == 403


async def test_a_revoked_key_is_reported_while_it_is_presented(api: Api, tenants: Tenants) -> None:
    key = await tenants.key("red", role="worker")
    tenants.keys["viewer"] = await tenants.key("red", role="viewer")
    await revoke(tenants, key)
    assert await notices(tenants) == []
    assert await use_from(api, key, "192.0.2.7") == 401
    (text,) = await notices(tenants)
    assert text.startswith(f"API key k ({id_of(key)}) was revoked at ")
    assert "but was presented from 192.0.2.7 at " in text
    assert await notices(tenants, "red") == [text]
    assert await notices(tenants, "blue") == await notices(tenants, "viewer") == []
    metric = f'quorate_ended_key_presented{{key="{id_of(key)}"}} 1'.encode()
    assert metric in api.node.parts.metrics.render()

    api.node.wall.advance(901_000)
    assert await notices(tenants) == []
    assert metric not in api.node.parts.metrics.render()


async def test_the_digest_of_a_revoked_key_is_kept_for_30_days(api: Api, tenants: Tenants) -> None:
    key = await tenants.key("red", role="worker")
    await revoke(tenants, key)
    for days, count in ((29, 1), (2, 0)):
        api.node.wall.advance(days * DAY_MS)
        await use_from(api, key, "192.0.2.7")
        assert len(await notices(tenants)) == count
    await asyncio.sleep(2 * REPORT_INTERVAL_S)
    assert len(api.node.raft.state.tables[RevokedKeys]) == 0


async def test_an_expired_key_and_an_ended_secret_are_reported(api: Api, tenants: Tenants) -> None:
    expiring = await tenants.key("red", role="viewer", expires_seconds=60)
    rotated = await tenants.key("red", role="viewer")
    await tenants("cluster", "POST", f"/v1/keys/{id_of(rotated)}/rotate", {"overlap_seconds": 60})
    assert [await use_from(api, key, "192.0.2.7") for key in (expiring, rotated)] == [200, 200]
    assert await notices(tenants) == []
    api.node.wall.advance(61_000)
    assert [await use_from(api, key, "192.0.2.7") for key in (expiring, rotated)] == [401, 401]
    of_key, of_secret = sorted(await notices(tenants))
    assert of_key.startswith(f"API key k ({id_of(expiring)}) expired at ")
    assert of_secret.startswith(f"the previous secret of API key k ({id_of(rotated)}) has expired")


async def test_wrong_keys_grow_no_table(api: Api, tenants: Tenants) -> None:
    valid, revoked = [await tenants.key("red", role="viewer") for _ in range(2)]
    await revoke(tenants, revoked)
    for key_id in (id_of(valid), id_of(revoked), "0123456789ab", ""):
        wrong = {"Authorization": f"Bearer qrt_{key_id}_{'0' * 64}"}
        assert await use_from(api, wrong, "192.0.2.7") == 401
    sightings = api.node.parts.key_sightings
    assert not sightings.refusals
    assert sightings.uses.keys() <= {id_of(key) for key in tenants.keys.values()}
    assert not any("0" * 64 in str(each) for each in sightings.recent)
    assert await notices(tenants) == []


async def test_a_tenant_cannot_push_out_the_revoked_keys_of_another(
    api: Api, tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access_tables, "REVOKED_MAX", 3)
    monkeypatch.setattr(access_tables, "REVOKED_SHARE", 1)
    makers = ["red"] * 4 + ["blue"] + ["red"] * 2
    keys = [await tenants.key(maker, role="viewer") for maker in makers]
    for key in keys:
        await revoke(tenants, key)
    kept = [row.id for row in api.node.raft.state.tables[RevokedKeys].rows()]
    assert kept == [id_of(key) for key in keys[3:]]


async def test_a_deleted_tenant_leaves_no_rows(api: Api, tenants: Tenants) -> None:
    await revoke(tenants, await tenants.key("red", role="viewer"))
    await asyncio.sleep(2 * REPORT_INTERVAL_S)
    tables = api.node.raft.state.tables
    assert tables[LastUses].find(id_of(tenants.keys["red"])) is not None
    assert (await tenants("cluster", "DELETE", "/v1/tenants/red")).status < 300
    assert tables[LastUses].find(id_of(tenants.keys["red"])) is None
    assert len(tables[RevokedKeys]) == 0
