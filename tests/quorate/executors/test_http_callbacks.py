"""Tests what the receiver of an `http` job gets, and what the job says about redirects."""

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorate import JobFailed, JobRequest, Scheduler, Worker
from quorate.testing import local_node
from quorate.wire.webhook_signing import signature_headers

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


class Site:
    """A receiver that echoes requests, and an application that sends `http` jobs to it."""

    def __init__(self, app: Scheduler, url: str) -> None:
        self.app = app
        self.url = url

    def post(self, path: str = "", **fields: Any) -> dict[str, Any]:
        return {"url": self.url + path, "method": "POST", **fields}

    async def result(self, path: str = "", **fields: Any) -> Any:
        job = await self.app.client.submit("http", self.post(path, **fields))
        return await job.result()


async def echo(request: web.Request) -> web.Response:
    if request.path == "/private":
        raise web.HTTPSeeOther("/login")
    return web.json_response({"headers": dict(request.headers), "text": await request.text()})


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    receiver = web.Application()
    receiver.router.add_route("*", "/{rest:.*}", echo)
    async with TestServer(receiver) as server, local_node() as url:
        app = Scheduler(url, name="shop")
        async with Worker(nodes=[url], built_in=["http"]):
            yield Site(app, str(server.make_url("/")))
        await app.close()


async def test_a_post_without_a_body_has_no_content_type(site: Site) -> None:
    assert "Content-Type" not in (await site.result())["body"]["headers"]
    typed = await site.result(headers={"Content-Type": "text/plain"})
    assert typed["body"]["headers"]["Content-Type"] == "text/plain"


async def test_a_redirect_is_shown_or_refused(site: Site) -> None:
    assert "redirects" not in await site.result()
    assert (await site.result("private"))["redirects"] == [{"status": 303, "location": "/login"}]
    with pytest.raises(JobFailed, match="303 to /login"):
        await site.result("private", follow_redirects=False)


@pytest.mark.parametrize("send_job", [False, True])
async def test_a_follow_up_tells_how_its_job_ended(site: Site, send_job: bool) -> None:
    follow_up = JobRequest(name="http", payload=site.post(json={"order": 7}, send_job=send_job))
    client = site.app.client
    job = await client.submit("simulate", {"fail_rate": 1}, max_retries=0, on_failure=follow_up)
    with pytest.raises(JobFailed):
        await job.result()
    received = (await client.handle(str(int(job.id) + 1)).result())["body"]
    assert received["headers"]["X-Quorate-Ended-Job"] == job.id
    assert received["headers"]["X-Quorate-Ended-Status"] == "failed"
    body = json.loads(received["text"])
    if send_job:
        assert body["job"]["public_id"] == await job.public_id()
        assert body.pop("job")["error_message"] == (await job.job()).error_message
    assert body == {"order": 7}


def test_the_signature_is_that_of_the_standard_webhooks_test_vector() -> None:
    body = b'{"test": 2432232314}'
    headers = signature_headers(SECRET, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, body)
    assert headers["webhook-signature"] == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="


async def test_the_signature_covers_the_body_as_it_is_sent(site: Site) -> None:
    received = (await site.result(json={"name": "Zoë"}, signing_secret=SECRET + "\n"))["body"]
    headers = received["headers"]
    seconds = int(headers["webhook-timestamp"])
    body = received["text"].encode()
    expected = signature_headers(SECRET, headers["Idempotency-Key"], seconds, body)
    assert expected.items() <= headers.items()


async def test_options_that_cannot_work_are_refused(site: Site) -> None:
    ended = {"send_job": True, "job": {"id": "1"}}
    cases: list[tuple[dict[str, Any], str]] = [
        ({"signing_secret": ""}, "openssl rand"),
        ({"signing_secret": "no base64!"}, "openssl rand"),
        ({"send_job": True}, "on_success or on_failure"),
        ({**ended, "body": "text"}, "give an object"),
        ({**ended, "json": [1]}, "give an object"),
        ({**ended, "json": {"job": 1}}, "give an object"),
        ({**ended, "method": "GET"}, "POST"),
    ]
    for fields, advice in cases:
        with pytest.raises(JobFailed, match=advice):
            await site.result(**fields)


async def test_a_callers_own_message_id_is_signed(site: Site) -> None:
    own = {"Webhook-Id": "order-7"}
    received = (await site.result(json={}, signing_secret=SECRET, headers=own))["body"]
    headers = {name.lower(): value for name, value in received["headers"].items()}
    expected = signature_headers(SECRET, "order-7", int(headers["webhook-timestamp"]), b"{}")
    assert expected.items() <= headers.items()
