"""Tests a token of a trusted issuer that is sent in place of an API key."""

import asyncio
import hmac
import time
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from api_fakes import Api

pytest.importorskip("joserfc", reason="needs pip install --group oidc")

from cluster.api.auth.api_keys_from_unapplied_log import AccessLogEntry, with_changes
from cluster.machine.stored.access.commands import SetSignOn
from cluster.machine.stored.access.rows import SignOn
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.services.access.bearer_tokens import BearerTokens
from cluster.services.access.oidc_token_verification import AGAIN_SECONDS, FRESH_SECONDS
from quorate import Client, QuorateError
from quorate.testing import local_node
from tests.api.access.fake_issuer import GRANTS, NOW_S, Issuer
from tests.quorate.observed_nodes import ObservedCluster, simulation

ACME = "repo:acme/shop"
JOB = {"name": "t"}
LATE_S = NOW_S + 86_400


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def sign_on(issuer: Issuer) -> dict[str, Any]:
    return {"issuer": issuer.url, "client_id": "quorate", "grants": GRANTS}


@pytest.fixture
async def issuer() -> AsyncIterator[Issuer]:
    made = Issuer()
    async with made.server:
        yield made


@pytest.fixture
def cluster() -> ObservedCluster:
    return ObservedCluster()


@pytest.fixture
async def admin(api: Api, issuer: Issuer) -> dict[str, str]:
    headers = bearer((await api("POST", "/v1/access/init", {})).json["key"])
    assert (await api("PUT", "/v1/sign-on/ci", sign_on(issuer), **headers)).status == 200
    return headers


async def status_with(api: Api, token: str) -> int:
    return (await api("GET", "/v1/jobs", **bearer(token))).status


async def test_a_token_has_its_role_and_tenant_and_stores_no_key(
    api: Api, admin: dict[str, str], issuer: Issuer
) -> None:
    await api("POST", "/v1/jobs", JOB, **admin)
    acme = bearer(issuer.token(sub=ACME))
    who = await api.get("/v1/access", **acme)
    assert (who["role"], who["tenant"]) == ("submitter", "acme")
    job = (await api("POST", "/v1/jobs", JOB, **acme)).json
    assert job["created_by"] == f"{ACME} at {issuer.url} ({who['key_id']})"
    assert [each["id"] for each in (await api.get("/v1/jobs", **acme))["items"]] == [job["id"]]
    assert (await api("GET", "/v1/keys", **acme)).status == 403
    assert len((await api.get("/v1/keys", **admin))["items"]) == 1
    assert issuer.asked == 1


async def test_quotas_and_the_audit_log_go_by_issuer_and_subject(
    api: Api, admin: dict[str, str], issuer: Issuer
) -> None:
    await api("PUT", "/v1/tenants/default", {"submissions_per_minute": 2}, **admin)
    other = Issuer("other")
    async with other.server:
        await api("PUT", "/v1/sign-on/other", sign_on(other), **admin)
        tokens = [issuer.token(groups=["ops"], jti=str(number)) for number in range(3)]
        tokens += [issuer.token(groups=["ops"], sub="bob"), other.token(groups=["ops"])]
    answers = [await api("POST", "/v1/jobs", JOB, **bearer(token)) for token in tokens]
    assert [answer.status for answer in answers] == [201, 201, 429, 201, 201]
    await api("PATCH", "/v1/queues/mail", {"paused": True}, **bearer(tokens[0]))
    entry = (await api.get("/v1/audit?limit=1", **admin))["items"][0]
    assert entry["by"].startswith(f"ann at {issuer.url} (token-")


@pytest.mark.usefixtures("admin")
async def test_invalid_tokens_are_refused(api: Api, issuer: Issuer) -> None:
    def with_header(header: bytes) -> str:
        claims = issuer.token(groups=["ops"]).split(".")[1]
        return f"{urlsafe_b64encode(header).decode().rstrip('=')}.{claims}"

    stranger = Issuer("stranger")
    stranger.server = issuer.server
    symmetric = with_header(b'{"alg":"HS256","kid":"k1"}')
    digest = hmac.digest(issuer.keys["k1"].as_pem(private=False), symmetric.encode(), "sha256")
    for token in (
        issuer.token(groups=["ops"], exp=NOW_S - 1),
        issuer.token(groups=["ops"], exp=None),
        issuer.token(groups=["ops"], sub=None),
        issuer.token(groups=["ops"], nbf=NOW_S + 600, exp=LATE_S),
        issuer.token(groups=["ops"], aud="another"),
        issuer.token(groups=["ops"], iss=f"{issuer.url}/another"),
        issuer.token(groups=["ops"]) + "@cell",
        stranger.token(groups=["ops"]),
        f"{symmetric}.{urlsafe_b64encode(digest).decode().rstrip('=')}",
        with_header(b'{"alg":"none","kid":"k1"}') + ".",
        with_header(b'{"alg":"ES256","kid":"k1"}') + ".AAAA",
        with_header(b'{"alg":["RS256"],"kid":{}}') + ".AAAA",
        with_header(b'["alg"]') + ".AAAA",
        with_header(b'"alg"') + ".AAAA",
        "a.b.c",
    ):
        assert await status_with(api, token) == 401, token
        assert (await api.get("/v1/access", **bearer(token)))["role"] is None
    assert await status_with(api, issuer.token(groups=["others"])) == 403


async def test_a_token_for_a_proxy_does_not_hide_an_api_key(
    api: Api, admin: dict[str, str], issuer: Issuer
) -> None:
    key = admin["Authorization"].removeprefix("Bearer ")
    who = await api.get("/v1/access", X_Quorate_Key=key, **bearer(issuer.token(groups=["ops"])))
    assert who["role"] == "admin"


@pytest.mark.usefixtures("admin")
async def test_a_worker_needs_an_api_key(api: Api, issuer: Issuer) -> None:
    offer = {"tasks": ["t"], "queues": ["default"], "speaks": []}
    refused = await api("POST", "/v1/workers", offer, **bearer(issuer.token(email="*@never")))
    assert (refused.status, "needs an API key" in refused.json["detail"]) == (403, True)


@pytest.mark.usefixtures("admin")
async def test_a_stream_ends_when_its_token_expires(api: Api, issuer: Issuer) -> None:
    token = issuer.token(sub=ACME)
    job = (await api("POST", "/v1/jobs", JOB, **bearer(token))).json
    url = f"{api.url}/v1/jobs/{job['id']}/events"
    async with api.client.session.get(url, headers=bearer(token)) as stream:
        assert stream.status == 200
        api.node.wall.advance(60_000)
        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(stream.read(), 2)
    assert await status_with(api, token) == 401


async def test_a_change_of_the_sign_on_applies_at_once(
    api: Api, admin: dict[str, str], issuer: Issuer
) -> None:
    acme, ops = issuer.token(sub=ACME), issuer.token(groups=["ops"])
    assert [await status_with(api, token) for token in (acme, ops)] == [200, 200]
    assert (await api("DELETE", "/v1/tenants/acme", **admin)).status == 204
    assert [await status_with(api, token) for token in (acme, ops)] == [403, 200]
    await api("DELETE", "/v1/sign-on/ci", **admin)
    assert await status_with(api, ops) == 401


@pytest.mark.usefixtures("admin")
async def test_a_node_that_is_behind_uses_the_sign_ons_in_its_log(api: Api, issuer: Issuer) -> None:
    parts, token = api.node.parts, issuer.token(sub=ACME)
    for command, is_valid in (
        (DropTenant("other"), True),
        (DropTenant("acme"), False),
        (SetSignOn(SignOn("ci")), False),
    ):
        state = with_changes(parts.raft.state, [AccessLogEntry(0, 0, command)])
        key = BearerTokens(parts.singletons).find(state, token, NOW_S * 1000)
        assert (key is not None) == is_valid, command


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize(("is_down", "status"), [(False, 401), (True, 502)])
async def test_unknown_key_ids_cause_one_fetch(
    api: Api, issuer: Issuer, is_down: bool, status: int
) -> None:
    await asyncio.sleep(AGAIN_SECONDS)
    issuer.is_down = is_down
    tokens = [issuer.token(header={"kid": f"unknown{number}"}) for number in range(20)]
    assert {*await asyncio.gather(*(status_with(api, token) for token in tokens))} == {status}
    assert issuer.asked == 2


@pytest.mark.usefixtures("admin")
async def test_signing_keys_outlast_an_outage_and_follow_a_rotation(
    api: Api, issuer: Issuer
) -> None:
    old = issuer.token(groups=["ops"], exp=LATE_S)
    issuer.is_down = True
    await asyncio.sleep(FRESH_SECONDS)
    for number in range(3):
        assert await status_with(api, issuer.token(sub=ACME, exp=LATE_S + number)) == 200
        await asyncio.sleep(AGAIN_SECONDS)
    assert (await status_with(api, old), issuer.asked) == (200, 2)
    issuer.is_down = False
    issuer.keys = {"k2": issuer._key("k2")}
    assert await status_with(api, issuer.token("k2", groups=["ops"], exp=LATE_S)) == 200
    assert await status_with(api, old) == 401


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize(("is_down", "status"), [(False, 401), (True, 200)])
async def test_an_idle_node_asks_before_it_uses_old_signing_keys(
    api: Api, issuer: Issuer, is_down: bool, status: int
) -> None:
    token = issuer.token(groups=["ops"], exp=LATE_S)
    assert await status_with(api, token) == 200
    issuer.keys = {"k2": issuer._key("k2")}
    issuer.is_down = is_down
    await asyncio.sleep(2 * FRESH_SECONDS)
    assert await status_with(api, token) == status


async def submit_with(url: str, token: str, session: aiohttp.ClientSession) -> int:
    async with session.post(f"{url}/v1/jobs", json=JOB, headers=bearer(token)) as answer:
        return answer.status


@simulation(nodes=3)
async def test_every_node_accepts_a_token_until_it_expires(cluster: ObservedCluster) -> None:
    """The connections stay open, and the leader changes."""
    issuer, urls = Issuer(), cluster.world.cluster.urls
    async with issuer.server, aiohttp.ClientSession() as session:
        made = await cluster.app.client.transport.json("POST", "/v1/access/init", {})
        async with Client(urls, key=made["key"]) as client:
            await client.transport.json("PUT", "/v1/sign-on/ci", sign_on(issuer))
        token = issuer.token(sub=ACME, exp=int(time.time()) + 30, padding="x" * 1_000)
        for leader in (0, 1):
            await cluster.move_leader(leader)
            assert [await submit_with(url, token, session) for url in urls * 2] == [201] * 6
            issuer.is_down = True
        await asyncio.sleep(30)
        assert [await submit_with(url, token, session) for url in urls] == [401] * 3


async def test_a_token_reaches_the_cell_of_its_tenant(tmp_path: Path, issuer: Issuer) -> None:
    key = f"qrt_0_{'ab' * 32}"
    (tmp_path / "admin.key").write_text(key)
    async with AsyncExitStack() as stack:
        nodes = (
            local_node(tmp_path / name, access_key_file=tmp_path / "admin.key") for name in "ab"
        )
        home, other = [await stack.enter_async_context(node) for node in list(nodes)]
        admin = await stack.enter_async_context(Client(home, key=key))
        await asyncio.sleep(5)  # Both clusters store their first key.
        await admin.cells.add("c2", other)
        await admin.transport.json("PUT", "/v1/sign-on/ci", sign_on(issuer))
        await admin.cells.place("acme", "c2")
        expires_s = int(time.time()) + 600
        async with Client(home, key=issuer.token(sub=ACME, exp=expires_s)) as acme:
            job = await acme.submit("t")
        async with Client(home, key=issuer.token(groups=["ops"], exp=expires_s)) as operator:
            assert [each.id for each in (await operator.in_cell("c2").jobs.list()).items] == [
                job.id
            ]
            with pytest.raises(QuorateError, match="role operator"):
                await operator.access.keys()
