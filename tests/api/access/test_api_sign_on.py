"""Tests single sign-on (OpenID Connect), which exchanges a token for a short-lived API key.

All issuers are servers that the tests run on loopback.
"""

import hmac
import re
import shutil
import time
from asyncio.subprocess import PIPE, Process, create_subprocess_exec
from base64 import b64encode, urlsafe_b64encode
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from api_fakes import NOW_MS, Api, serving
from msgspec.structs import replace
from yarl import URL

from quorate.testing import free_port

pytest.importorskip("joserfc", reason="needs pip install --group oidc")

from cluster.api.auth import auth_middleware
from cluster.machine.stored.access.commands import SetSignOn
from cluster.machine.stored.access.rows import Grant, SignOn
from cluster.services.access.oidc_token_verification import Issuers
from tests.api.access.fake_issuer import GRANTS, NOW_S, SECRET, Issuer

PROVIDER = Path(__file__).parent / "provider"


@pytest.fixture
async def issuer() -> AsyncIterator[Issuer]:
    made = Issuer()
    async with made.server:
        yield made


@pytest.fixture
async def closed(api: Api, issuer: Issuer) -> dict[str, str]:
    """Enables access control, registers the issuer, and returns the admin's request headers."""
    first = await api("POST", "/v1/access/init", {})
    admin = {"Authorization": f"Bearer {first.json['key']}"}
    asked = {"issuer": issuer.url, "client_id": "quorate", "grants": GRANTS, "session_seconds": 600}
    made = await api("PUT", "/v1/sign-on/ci", asked, **admin)
    assert made.status == 200, made
    return admin


async def test_a_setting_lets_more_replicas_share_an_identity(
    api: Api, closed: dict[str, str], issuer: Issuer
) -> None:
    services = api.node.parts
    services.settings = replace(services.settings, sign_on_keys_max=25)
    body = {"token": issuer.token(groups=["ops"])}
    ids = [(await api("POST", "/v1/access/login", body)).json["id"] for _ in range(26)]
    assert [each for each in ids if services.raft.state.tables.keys.find(each)] == ids[-25:]


async def test_signing_on_again_does_not_reset_the_submission_rate_limit(
    api: Api, closed: dict[str, str], issuer: Issuer
) -> None:
    await api("PUT", "/v1/tenants/default", {"submissions_per_minute": 2}, **closed)
    for sub, statuses in (("ann", [201, 201, 429]), ("bob", [201])):
        for status in statuses:
            token = issuer.token(sub=sub, groups=["ops"])
            made = await api("POST", "/v1/access/login", {"token": token})
            key = {"Authorization": f"Bearer {made.json['key']}"}
            assert (await api("POST", "/v1/jobs", {"name": "t"}, **key)).status == status


async def test_a_token_is_exchanged_for_a_key_with_the_granted_role(
    api: Api, closed: dict[str, str], issuer: Issuer
) -> None:
    ops = await api("POST", "/v1/access/login", {"token": issuer.token(groups=["x", "ops"])})
    assert (ops.status, ops.json["role"], ops.json["name"]) == (201, "operator", "ann")
    assert ops.json["created_by"] == "sign-on ci"
    run = issuer.token(sub="repo:acme/shop", aud=["other", "quorate"])
    made = (await api("POST", "/v1/access/login", {"token": run})).json
    key = {"Authorization": f"Bearer {made['key']}"}
    assert (made["role"], made["tenant"]) == ("submitter", "acme")
    job = await api("POST", "/v1/jobs", {"name": "t", "queue": "mail"}, **key)
    assert (job.status, job.json["queue"]) == (201, "mail")
    assert (await api("GET", "/v1/keys", **key)).status == 403
    assert issuer.asked == 1  # the issuer's configuration is cached
    api.node.wall.advance(601_000)
    ended = await api("GET", "/v1/jobs", **key)
    assert (ended.status, "`quorate access login`" in ended.json["detail"]) == (401, True)
    entry = (await api.get("/v1/audit?limit=1", **closed))["items"][0]
    assert (entry["action"], entry["by"]) == ("create", f"repo:acme/shop (acme.{made['id']})")


async def test_invalid_or_unauthorized_tokens_are_refused(
    api: Api, closed: dict[str, str], issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth_middleware, "PAUSE_FIRST_S", 0.0)
    stranger = Issuer("stranger")
    stranger.server = issuer.server
    head, body, _ = issuer.token(groups=["ops"]).split(".")
    weak = urlsafe_b64encode(b'{"alg":"HS256","kid":"k1"}').decode().rstrip("=") + "." + body
    public = issuer.keys["k1"].as_pem(private=False)
    forged = urlsafe_b64encode(hmac.digest(public, weak.encode(), "sha256")).decode().rstrip("=")
    for token, status in [
        (issuer.token(groups=["ops"], exp=NOW_S - 61), 401),
        (issuer.token(groups=["ops"], exp=None), 401),
        (issuer.token(groups=["ops"], nbf=NOW_S + 120), 401),
        (issuer.token(groups=["ops"], aud="another"), 401),
        (issuer.token(groups=["ops"], iss="https://another.example"), 401),
        (stranger.token(groups=["ops"]), 401),
        (f"{head}.{body}.", 401),
        (f"{weak}.{forged}", 401),
        ("nonsense", 422),
        (issuer.token(groups=["others"]), 403),
        (issuer.token(email="x@never", email_verified=False), 403),
        (issuer.token(email="x@never", email_verified="false"), 403),  # Apple sends a string
        (issuer.token(email="x@never", email_verified=0), 403),
        (issuer.token(header={"crit": ["odd"], "odd": 1}, groups=["ops"]), 401),
    ]:
        answer = await api("POST", "/v1/access/login", {"token": token})
        assert answer.status == status, (token, answer)
    assert len((await api.get("/v1/keys", **closed))["items"]) == 1
    counts = (await api("GET", "/metrics", **closed)).raw.decode()
    assert "quorate_access_refused 9.0" in counts


async def test_new_keys_of_the_issuer_are_found_and_cannot_be_used_to_flood_it(
    api: Api, closed: dict[str, str], issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer.keys["k2"] = issuer._key("k2")
    asked = {"token": issuer.token("k2", groups=["ops"])}
    for _ in range(3):
        assert (await api("POST", "/v1/access/login", asked)).status == 401
    assert issuer.asked == 1
    monkeypatch.setattr("cluster.services.access.oidc_token_verification.AGAIN_SECONDS", 0.0)
    assert (await api("POST", "/v1/access/login", asked)).status == 201
    assert issuer.asked == 2


@pytest.mark.parametrize(
    "header", [{"cat": "cl_B7d4"}, {"org.apereo.cas": 1}, {"x5c": ["A" * 4000]}]
)
async def test_nonstandard_token_headers_are_ignored(
    api: Api, closed: dict[str, str], issuer: Issuer, header: dict[str, Any]
) -> None:
    asked = {"token": issuer.token(header=header, groups=["ops"])}
    assert (await api("POST", "/v1/access/login", asked)).status == 201


async def test_an_unsupported_signing_key_does_not_break_the_other_keys(
    api: Api, closed: dict[str, str], issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.access.oidc_token_verification.AGAIN_SECONDS", 0.0)
    rsa = issuer.keys["k1"].as_dict(private=False)
    issuer.odd_keys = [
        {"kty": "AKP", "alg": "ML-DSA-65", "pub": "x"}, {"kty": "EC", "crv": "P-999"},
        {"kty": "OKP", "crv": "Ed999", "x": "AAAA"}, {**rsa, "n": 5}, {"kty": "RSA"}, {}, "key",
    ]  # fmt: skip
    issuer.keys |= {kid: issuer._key(kid) for kid in ("k2", "k3")}
    asked = {"token": issuer.token("k3", groups=["ops"])}
    del issuer.keys["k3"]
    rotated = {"token": issuer.token("k2", groups=["ops"])}
    assert (await api("POST", "/v1/access/login", rotated)).status == 201
    issuer.keys.clear()
    answer = await api("POST", "/v1/access/login", asked)
    assert (answer.status, "signing keys cannot be read" in answer.json["detail"]) == (502, True)


@pytest.mark.parametrize("methods", [None, ["private_key_jwt", "client_secret_post"]])
async def test_the_client_secret_is_sent_by_the_method_that_the_issuer_supports(
    issuer: Issuer, methods: list[str] | None
) -> None:
    """If the issuer lists no method, the secret goes in a Basic header, the standard's default."""
    issuer.methods = methods
    asking = Issuers()
    sign_on = SignOn("people", issuer.url, "quorate")
    token = await asking.redeem(sign_on, SECRET, {"code": "c"})
    assert (await asking.claims(sign_on, token, NOW_S))["nonce"] == "c"
    await asking.close()


@pytest.mark.parametrize(
    ("said", "scheme"),
    [("https, http", "https"), ("http,https", "http"), ("", "http"), ("x", "http")],
)
async def test_the_redirect_uri_has_the_scheme_that_the_browser_used(
    api: Api, closed: dict[str, str], said: str, scheme: str
) -> None:
    answer = await api.client.get(
        "/v1/access/login?sign_on=ci", headers={"X-Forwarded-Proto": said}, allow_redirects=False
    )
    assert answer.status == 302
    assert URL(answer.headers["Location"]).query["redirect_uri"].startswith(f"{scheme}://127")
    assert ("Secure" in answer.headers["Set-Cookie"]) == (scheme == "https")


async def test_a_wrong_issuer_changes_nothing(api: Api, closed: dict[str, str]) -> None:
    asked = {"client_id": "quorate", "grants": GRANTS}
    for issuer, status in [
        ("http://far.example", 422),
        ("not one", 422),
        (f"http://127.0.0.1:{free_port()}", 502),
        (api.url, 502),
    ]:
        answer = await api("PUT", "/v1/sign-on/new", {"issuer": issuer, **asked}, **closed)
        assert answer.status == status, answer
    assert [row["name"] for row in (await api.get("/v1/sign-on", **closed))["items"]] == ["ci"]
    assert (await api("DELETE", "/v1/sign-on/ci", **closed)).status == 204
    assert (await api("DELETE", "/v1/sign-on/ci", **closed)).status == 404


@pytest.mark.real
@pytest.mark.skipif(
    shutil.which("node") is None or not (PROVIDER / "node_modules").is_dir(),
    reason="needs Node, and npm ci in tests/api/access/provider",
)
@pytest.mark.parametrize("scenario", ["browser", "bearer-token"])
async def test_with_a_real_provider(tmp_path: Path, scenario: str) -> None:
    async with serving(tmp_path, encryption_key="ab" * 32) as api:
        api.node.wall.advance(round(time.time() * 1000) - NOW_MS)  # the provider uses real time
        port, back = free_port(), f"{api.url}/v1/access/return"
        process = await create_subprocess_exec(
            "node", PROVIDER / "provider.mjs", str(port), back, stdout=PIPE, stderr=PIPE
        )
        try:
            assert process.stdout is not None
            assert await process.stdout.readline() == b"ready\n"
            issuer = f"http://127.0.0.1:{port}"
            if scenario == "browser":
                await _sign_on(api, issuer)
            else:
                await _use_bearer_token(api, issuer, process)
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


async def _use_bearer_token(api: Api, issuer: str, provider: Process) -> None:
    """A service gets a token with the grant `client_credentials`, and sends it to the node."""
    first = await api("POST", "/v1/access/init", {})
    admin = {"Authorization": f"Bearer {first.json['key']}"}
    grants = [{"claim": "sub", "value": "billing", "role": "submitter", "tenant": "acme"}]
    asked = {"issuer": issuer, "client_id": "quorate", "grants": grants}
    assert (await api("PUT", "/v1/sign-on/services", asked, **admin)).status == 200
    tokens = []
    basic = {"Authorization": f"Basic {b64encode(b'billing:secret').decode()}"}
    async with aiohttp.ClientSession(headers=basic) as service:
        for audience in ("quorate", "quorate", "another"):
            form = {"grant_type": "client_credentials", "resource": f"urn:api:{audience}"}
            async with service.post(f"{issuer}/token", data=form) as answer:
                tokens.append(f"Bearer {(await answer.json())['access_token']}")
    job = await api("POST", "/v1/jobs", {"name": "t"}, Authorization=tokens[0])
    assert job.json["created_by"].startswith(f"billing at {issuer} (")
    provider.kill()
    await provider.wait()
    assert len((await api.get("/v1/jobs", Authorization=tokens[1]))["items"]) == 1
    assert (await api("GET", "/v1/jobs", Authorization=tokens[2])).status == 401
    assert len((await api.get("/v1/keys", **admin))["items"]) == 1
    api.node.wall.advance(700_000)
    assert (await api("GET", "/v1/jobs", Authorization=tokens[0])).status == 401


async def _sign_on(api: Api, issuer: str) -> None:
    first = await api("POST", "/v1/access/init", {})
    admin = {"Authorization": f"Bearer {first.json['key']}"}
    stored = await api(
        "PUT", "/v1/secrets/idp", {"tasks": ["*"], "value": "the secret of the client"}, **admin
    )
    assert stored.status == 200, stored
    asked = {
        "issuer": issuer, "client_id": "quorate", "client_secret": "idp",
        "grants": [{"claim": "groups", "value": "anns", "role": "operator"}],
    }  # fmt: skip
    assert (await api("PUT", "/v1/sign-on/people", asked, **admin)).status == 200
    for name, port in (("ann", None), ("ann", 4711), ("bob", None)):
        jar = aiohttp.CookieJar(unsafe=True)
        async with aiohttp.ClientSession(cookie_jar=jar) as browser:
            query = f"sign_on=people{f'&port={port}' if port else ''}"
            place = await _browse(browser, f"{api.url}/v1/access/login?{query}", name)
            if name == "bob":
                assert place == 403
                continue
            assert isinstance(place, URL)
            key = place.query["key"] if port else place.fragment.removeprefix("key=")
            assert place.host == "127.0.0.1"
            assert (place.port == port) == bool(port)
            who = await api.get("/v1/access", Authorization=f"Bearer {key}")
            assert (who["name"], who["role"]) == ("ann@example.com", "operator")
            again = await browser.get(f"{api.url}/v1/access/return?code=x&state=y")
            assert again.status == 400


async def _browse(browser: aiohttp.ClientSession, url: str, name: str) -> URL | int:
    """Submits the provider's forms. Returns the final URL with the key, or the error status."""
    form: dict[str, str] | None = None
    for _ in range(20):
        method = "GET" if form is None else "POST"
        async with browser.request(method, url, data=form, allow_redirects=False) as answer:
            text = await answer.text()
            if answer.status in (302, 303):
                there = answer.url.join(URL(answer.headers["Location"]))
                if "key=" in str(there):
                    return there
                url, form = str(there), None
            elif answer.status == 200:
                action = re.search(r'action="([^"]+)"', text)
                prompt = re.search(r'name="prompt" value="(\w+)"', text)
                assert action, text
                assert prompt, text
                url = str(answer.url.join(URL(action[1])))
                form = {"prompt": prompt[1], "login": name, "password": "any"}
            else:
                return answer.status
    raise AssertionError("the way has no end")


async def test_a_first_session_adopts_no_existing_queue(
    api: Api, closed: dict[str, str], issuer: Issuer
) -> None:
    """A sign-on that an earlier release has stored did not create its tenants."""
    grants = (Grant("sub", "ann", "submitter", "shop"),)
    row = SignOn("ci", issuer.url, "quorate", session_ms=60_000, grants=grants)
    await api.node.parts.proposer.propose(SetSignOn(row))
    await api("POST", "/v1/jobs", {"name": "t", "queue": "shop.mail"}, **closed)
    body = {"token": issuer.token()}
    refused = await api("GET", "/v1/jobs", Authorization=f"Bearer {body['token']}")
    assert (refused.status, "access quotas shop" in refused.json["detail"]) == (403, True)
    assert (await api("POST", "/v1/access/login", body)).code == "conflict"
    await api("PUT", "/v1/tenants/shop", {}, **closed)
    assert (await api("POST", "/v1/access/login", body)).json["tenant"] == "shop"


async def test_signing_out_revokes_only_the_key_of_a_session(
    api: Api, closed: dict[str, str], issuer: Issuer
) -> None:
    made = await api("POST", "/v1/access/login", {"token": issuer.token(groups=["ops"])})
    session = {"Authorization": f"Bearer {made.json['key']}"}
    assert (await api.get("/v1/access", **session))["is_session"]
    for key, status in ((session, 401), (closed, 200)):
        assert (await api("POST", "/v1/access/logout", **key)).status == 204
        assert (await api("GET", "/v1/queues", **key)).status == status


async def test_a_cancelled_sign_on_shows_a_browser_the_way_back(api: Api) -> None:
    path = "/v1/access/return?error=access_denied&error_description=<b>no</b>"
    page = await api("GET", path, Accept="text/html")
    assert (page.status, page.headers["Content-Type"]) == (400, "text/html; charset=utf-8")
    assert b'<a href="/">' in page.raw
    assert b"&lt;b&gt;no" in page.raw
    assert (await api("GET", path)).code == "bad_request"
