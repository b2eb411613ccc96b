"""Users' text stays text: only the submitter's own references to secrets are expanded."""

import asyncio
import hashlib
import hmac
import json
import pickle
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec import Raw

from cluster.actors.payloads.encryption_envelopes import TEXT, TenantCipher
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import escape_for_payload
from cluster.services.base import decoding
from quorate import BeginAgain, Context, JobFailed, Scheduler, Secret, Worker, outside_tenant
from quorate.cli.options import UsageError
from quorate.cli.payload_secret_references import with_secrets
from quorate.contrib.importers.cli.import_runner import with_explicit_references
from quorate.errors import NotFound, PayloadInvalid, ValidationError
from quorate.outbox import Relay, table_sql
from quorate.testing import local_node
from quorate.wire.parsing import secret_references_in_requests as markers
from quorate.wire.parsing import stored_secret_references as references

VALUE = "sk_live_0123456789"
MARKER = "m" * 16
# A known name, an unknown name, and imitations of the explicit form. One key is a reference too.
STRANGER = {
    "title": "see secret://mailkey, secret://unknown",
    "secret://mailkey": [{"$secret": "mailkey"}, f"{{secret:mailkey:{MARKER}}}"],
}
FORGED = rb'{"title":"secret:\//mailkey"}'
OWN = Secret("mailkey")
MSGPACK = "application/msgpack"


class Rig:
    """A node with the secret `mailkey`, and an application whose task `see` records its payload."""

    def __init__(self, url: str, app: Scheduler, queue: str) -> None:
        self.url, self.app, self.client, self.queue = url, app, app.client, queue
        self._seen = asyncio.Queue[Any]()

        async def see(payload: Any) -> None:
            self._seen.put_nowait(payload)

        async def fetch(fails: bool = False) -> Any:
            if fails:
                raise ValueError(STRANGER["title"])
            return [STRANGER]

        self.see = app.task(name="see", max_retries=0, queue=queue)(see)
        app.task(name="fetch", max_retries=0, queue=queue)(fetch)

    async def seen(self) -> Any:
        return await asyncio.wait_for(self._seen.get(), 30)

    async def given(self, payload: Any) -> Any:
        """Submits `payload`, and returns the value that the task receives."""
        await self.app.submit("see", payload, queue=self.queue)
        return await self.seen()

    async def post(self, path: str, body: bytes, headers: dict[str, str] | None = None) -> Any:
        head = {"Content-Type": "application/json", **(headers or {})}
        async with aiohttp.request("POST", self.url + path, data=body, headers=head) as answer:
            return await answer.json(content_type=None)

    def worker(self) -> Worker:
        return Worker(self.app, queues=[self.queue], built_in=["command", "http"])


@asynccontextmanager
async def rigged(*, encrypted: bool = False, **options: Any) -> AsyncIterator[Rig]:
    async with local_node(encryption_key=f"{'ab' * 32} red={'cd' * 32}", **options) as url:
        app = Scheduler(url, name="shop")
        try:
            await app.client.upgrade()
            if encrypted:
                await app.client.access.encrypt("red")
            await app.client.secrets.set(
                "red.mailkey" if encrypted else "mailkey", VALUE, tasks=["*"]
            )
            yield Rig(url, app, "red.default" if encrypted else "default")
        finally:
            await app.close()


async def test_deliveries_and_events_stay_text_also_in_clones_and_workflows() -> None:
    async with rigged() as rig:
        flow = rig.app.workflow("triage")
        flow.add(rig.see)
        rig.app.on("opened")(flow)
        hook = {"sender": "github", "secret": "signing-key", "job": {"name": "see"}}
        await rig.client.transport.json("PUT", "/v1/hooks/code", hook)
        await rig.client.transport.json(
            "PUT", "/v1/rules/r", {"event": "e", "job": {"name": "see"}}
        )
        async with rig.worker():
            for body in (FORGED, json.dumps(STRANGER).encode()):
                digest = hmac.new(b"signing-key", body, hashlib.sha256).hexdigest()
                head = {"X-Hub-Signature-256": f"sha256={digest}", "X-GitHub-Event": "issues"}
                answer = await rig.post("/v1/hooks/code", body, {**head, markers.HEADER: MARKER})
                assert (await rig.seen())["body"] == json.loads(body)
            job = await rig.client.jobs.get(answer["job_id"], wait=30)
            await rig.client.jobs.clone(job.id)
            assert await rig.seen() == job.payload
            await rig.client.jobs.clone(job.id, payload={**job.payload, "more": job.payload})
            assert await rig.seen() == {**job.payload, "more": job.payload}
            for event in ("e", "opened"):
                await rig.client.events.send(event, STRANGER)
                assert await rig.seen() == {"event": event, "body": STRANGER}


async def test_a_secret_with_quotes_and_line_breaks_arrives_unchanged() -> None:
    value = 'a "quoted" C:\\path\nand a second line'
    async with rigged() as rig, rig.worker():
        await rig.client.secrets.set("mailkey", value)
        assert await rig.given({"key": OWN}) == {"key": value}


def seal_without_quoting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the node encrypt outputs, events and errors as earlier releases did."""

    def text(self: TenantCipher, text: str) -> str:
        return text and self._envelope(TEXT, json.dumps(text)[1:-1].encode()).decode()

    monkeypatch.setattr(TenantCipher, "text", text)
    for module in (
        "cluster.actors.payloads.command_encryption",
        "cluster.services.hooks.events",
    ):
        monkeypatch.setattr(f"{module}.escape_secret_refs", lambda text: text)


def test_marking_an_envelope_as_data_keeps_the_value_of_text_that_looks_like_one() -> None:
    value = ["qbox-v:red:QUJD;", '"qbox-p:red:QUJD;"']
    assert json.loads(escape_for_payload(HIGHEST_LEVEL, json.dumps(value).encode())) == value


@pytest.mark.parametrize("stored", ["plain", "encrypted", "encrypted by an earlier release"])
async def test_outputs_errors_and_events_that_are_passed_on_stay_text(
    stored: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    encrypted = stored != "plain"
    if stored.endswith("release"):
        seal_without_quoting(monkeypatch)
    async with rigged(encrypted=encrypted) as rig, rig.worker():
        where, own = {"queue": rig.queue}, {"key": OWN}
        event = "red.paid" if encrypted else "paid"
        with outside_tenant():
            await rig.client.events.send(event, STRANGER)
        see = {"name": "see", **where}
        steps: list[dict[str, Any]] = [
            {"id": "a", "name": "fetch", **where},
            {"id": "e", "wait_for": {"event": event}, **where},
            {"id": "b", **see, "after": ["a", "e"],
             "payload": {**own, "a": {"$output": "a"}, "e": {"$output": "e"}}},
            {"id": "c", **see, "after": ["b"], "each": "a"},
            {"id": "d", **see, "after": ["c", "e"], "payload": {"$output": "e"}},
        ]  # fmt: skip
        with outside_tenant():
            await rig.client.workflows.submit("flow", steps)
        assert await rig.seen() == {"key": VALUE, "a": [STRANGER], "e": STRANGER}
        assert [await rig.seen(), await rig.seen()] == [STRANGER, STRANGER]
        after = {**see, "payload": {"key": OWN}}
        for fails in (False, True):
            job = {"name": "fetch", "payload": fails, "max_retries": 0, **where}
            links = {"on_success": {**see, "payload": own}, "on_failure": after}
            with outside_tenant():
                await rig.client.transport.json("POST", "/v1/jobs", job | links)
            seen = await rig.seen()
            told = seen["job"]["error_message"] if fails else seen["job"]["output"]
            assert (seen["key"], told) == (VALUE, STRANGER["title"] if fails else [STRANGER])


@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_durable_function_passes_its_data_on_as_text(encrypted: bool) -> None:
    async with rigged(encrypted=encrypted) as rig:

        @rig.app.task(queue=rig.queue)
        async def relay(ctx: Context, carried: Any = None) -> None:
            if carried is not None:
                await ctx.call("carried", "see", carried)
                return
            await ctx.call("own text", "see", "secret://mailkey")
            result = await ctx.run("fetch", lambda: STRANGER)
            await ctx.call("result", "see", result)
            await ctx.call("explicit", "see", [OWN, result])
            raise BeginAgain([result])

        job = await relay.submit()
        async with rig.worker():
            await job.result(30)
        expected = ["secret://mailkey", STRANGER, [VALUE, STRANGER], [STRANGER]]
        assert [await rig.seen() for _ in expected] == expected


async def test_an_answer_is_passed_on_as_text() -> None:
    async with rigged() as rig:

        @rig.app.task()
        async def review(ctx: Context) -> None:
            answer = await ctx.ask("Why?", str, timeout=60)
            assert answer is not None
            await ctx.call("tell", "see", f"They said: {answer.value}")

        async with rig.worker(), asyncio.timeout(30):
            await review.submit()
            while not (asked := await rig.client.questions.list()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await rig.client.questions.answer(asked[0].id, Raw(rb'"\u0073ecret://mailkey"'))
            assert await rig.seen() == "They said: secret://mailkey"


@pytest.mark.real
async def test_only_explicit_references_work(tmp_path: Path) -> None:
    async with rigged() as rig, rig.worker():
        assert await rig.given(STRANGER) == STRANGER
        assert await rig.given([f"a{OWN}b{OWN}", STRANGER]) == [f"a{VALUE}b{VALUE}", STRANGER]
        text = json.loads(FORGED)
        assert await rig.given(Raw(FORGED)) == text
        assert await rig.given([OWN, Raw(FORGED)]) == [VALUE, text]
        await rig.see.submit_many([[OWN]] * 3)
        assert [await rig.seen() for _ in range(3)] == [[VALUE]] * 3

        lone = b'{"name":"see","payload":%b}' % FORGED
        for path, body in [
            ("/v1/jobs", lone), ("/v1/jobs/batch", b"[%b]" % lone),
            ("/v1/jobs", lone.decode().encode("utf-16")),
        ]:  # fmt: skip
            await rig.post(path, body)
            assert await rig.seen() == text
        marked = b'{"name":"see","payload":["{secret:mailkey:%b}",%b]}' % (b"x" * 16, FORGED)
        job = await rig.post("/v1/jobs", marked, {markers.HEADER: "x" * 16})
        assert await rig.seen() == [VALUE, text]
        assert (await rig.post("/v1/jobs", marked, {markers.HEADER: "x"}))["code"] == "validation"
        shown = (await rig.client.jobs.get(job["id"])).payload
        await rig.client.jobs.clone(job["id"], payload=[*shown, shown[0]])
        assert await rig.seen() == [VALUE, text, "secret://mailkey"]

        nightly = {"name": "see", "payload": [OWN], "every_seconds": 3600}
        await rig.client.transport.json("PUT", "/v1/schedules/s", nightly)
        await rig.client.transport.json("PATCH", "/v1/schedules/s", {"payload": [shown[0], 1]})
        await rig.client.transport.json("POST", "/v1/schedules/s/trigger", {})
        assert await rig.seen() == [VALUE, 1]

        imported = with_explicit_references({**nightly, "payload": {"KEY": "secret://mailkey"}})
        await rig.client.transport.json("PUT", "/v1/schedules/imported", imported)
        await rig.client.transport.json("POST", "/v1/schedules/imported/trigger", {})
        assert await rig.seen() == {"KEY": VALUE}

        with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
            database.executescript(table_sql("sqlite"))
            await rig.see.submit([OWN, STRANGER], outbox=database)
            database.commit()
            async with Relay(f"sqlite:///{tmp_path}/shop.db", rig.app):
                assert await rig.seen() == [VALUE, STRANGER]
        with pytest.raises(PayloadInvalid, match="`command` shorthand"):
            await rig.client.transport.json("POST", "/v1/jobs", {"command": f"echo {OWN}"})
        assert not (await rig.client.transport.json("GET", "/v1/cluster"))["warnings"]


async def test_text_in_a_new_payload_stays_text() -> None:
    async with rigged() as rig, rig.worker():
        send, see = rig.client.transport.json, {"name": "see", "queue": rig.queue}
        job = see | {"payload": STRANGER}
        flow = {"name": "flow", "steps": [job | {"id": "a"}]}
        fan_out = see | {"id": "a", "each": [STRANGER], "payload": {"$item": True}}
        await send("PUT", "/v1/schedules/job", job | {"every_seconds": 3600})
        await send("PUT", "/v1/schedules/flow", {"workflow": flow, "every_seconds": 3600})
        await send("PUT", "/v1/schedules/edited", see | {"every_seconds": 3600})
        await send("PATCH", "/v1/schedules/edited", {"payload": STRANGER})
        await send("PUT", "/v1/templates/t", {"job": job})
        first = await send("POST", "/v1/jobs", see | {"payload": 1})
        assert await rig.seen() == 1
        for path, body in [
            ("/v1/jobs", job),
            ("/v1/jobs/batch", [job]),
            ("/v1/workflows", flow),
            ("/v1/workflows", {"name": "flow", "steps": [fan_out]}),
            ("/v1/schedules/job/trigger", {}),
            ("/v1/schedules/flow/trigger", {}),
            ("/v1/schedules/edited/trigger", {}),
            ("/v1/templates/t/submit", {}),
            (f"/v1/jobs/{first['id']}/clone", {"payload": STRANGER}),
        ]:
            await send("POST", path, body)
            assert await rig.seen() == STRANGER, path
        for path, body in [("/v1/jobs", job), ("/v1/jobs/batch", [job])]:
            await rig.post(path, msgspec.msgpack.encode(body), {"Content-Type": MSGPACK})
            assert await rig.seen() == STRANGER, path
            await rig.post(path, json.dumps(body).replace("/", "\\/").encode())
            assert await rig.seen() == STRANGER, path
        echo = {"command": ["echo", STRANGER["title"]], "queue": "unserved"}
        job_id = (await send("POST", "/v1/jobs", echo))["id"]
        view = await send("GET", f"/v1/jobs/{job_id}")
        assert view["payload"] == {"command": echo["command"]}
        stored = await rig.client.transport.request("GET", f"/v1/jobs/{job_id}")
        assert not references.secret_names_in(stored.body)


@pytest.mark.parametrize("text_references", [True, False])
async def test_the_setting_decides_for_payloads_that_were_stored_earlier(
    text_references: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "secret://mailkey"
    expected = VALUE if text_references else text
    async with rigged(text_references=text_references) as rig, rig.worker():
        send = rig.client.transport.json
        with monkeypatch.context() as last_release:
            last_release.setattr(decoding, "escape_text_refs", bytes)
            await send(
                "PUT", "/v1/schedules/s", {"name": "see", "payload": [text], "every_seconds": 3600}
            )
        await send("PATCH", "/v1/schedules/s", {"every_seconds": 7200})
        run = await send("POST", "/v1/schedules/s/trigger", {})
        assert await rig.seen() == [expected]
        await rig.client.jobs.clone(run["job_id"])
        assert await rig.seen() == [expected]
        await rig.client.jobs.clone(run["job_id"], payload=[text, text])
        assert await rig.seen() == [expected, text]


async def test_a_replay_keeps_the_spelling_of_a_merged_payload() -> None:
    async with rigged() as rig, rig.worker():
        job = await rig.see.submit({"key": Secret("later"), "list": [STRANGER]})
        with pytest.raises(JobFailed, match="no secret 'later'"):
            await job.result(30)
        await rig.client.secrets.set("later", "stored later", tasks=["see"])
        merge = {"ids": [job.id], "payload_merge": {"list": [STRANGER, 1]}}
        await rig.client.transport.json("POST", "/v1/dlq/replay", merge)
        assert await rig.seen() == {"key": "stored later", "list": [STRANGER, 1]}


@pytest.mark.real
async def test_template_parameters_stay_text() -> None:
    async with rigged() as rig, rig.worker():
        templates, place = rig.client.templates, {"$param": "p"}
        takes = {"p": {"type": "any", "default": "secret://mailkey"}}
        await templates.set("t", job={"name": "see", "payload": [OWN, place]}, parameters=takes)
        await templates.submit("t", {"p": STRANGER})
        assert await rig.seen() == [VALUE, STRANGER]
        await templates.submit("t")
        assert await rig.seen() == [VALUE, "secret://mailkey"]
        for sent, expected in [(["secret://mailkey"], ["secret://mailkey"]), ([OWN], [VALUE])]:
            await templates.set("u", job={"name": "see", "payload": sent})
            await templates.submit("u")
            assert await rig.seen() == expected
        shown = await rig.client.transport.json("GET", "/v1/templates/u")
        await templates.set(
            "u", job=shown["definition"] | {"payload": [*shown["definition"]["payload"]] * 2}
        )
        await templates.submit("u")
        assert await rig.seen() == [VALUE, "secret://mailkey"]
        with pytest.raises(PayloadInvalid, match="cannot be a parameter"):
            await templates.submit("t", {"p": OWN})
        await templates.set("echo", job={"command": ["echo", place]}, parameters=takes)
        job = await templates.submit("echo", {"p": STRANGER["title"]})
        assert (await job.result(30))["stdout"] == f"{STRANGER['title']}\n"


async def test_a_bound_secret_reaches_only_its_tasks() -> None:
    async with rigged() as rig, rig.worker():
        secrets = rig.client.secrets
        await secrets.bind("mailkey", ["charge"])
        view = await secrets.set("mailkey", VALUE)
        assert view.tasks == ["charge"]
        assert await rig.given(STRANGER) == STRANGER
        with pytest.raises(JobFailed, match="bound to other tasks than 'see'"):
            await (await rig.see.submit(OWN)).result(30)
        await secrets.set("mailkey", VALUE, tasks=["see", "charge"])
        assert [await rig.given(each) for each in (OWN, STRANGER)] == [VALUE, STRANGER]
        with pytest.raises(ValidationError, match="patterns are not supported"):
            await secrets.bind("mailkey", ["se*"])
        with pytest.raises(NotFound):
            await secrets.bind("missing", ["see"])
        await secrets.bind("mailkey", [])
        await secrets.delete("mailkey")
        with pytest.raises(ValidationError, match="--for TASK"):
            await secrets.set("mailkey", VALUE)
        assert not await secrets.list()


async def test_the_http_task_expands_no_data_in_its_url() -> None:
    asked = list[tuple[dict[str, str], str]]()

    async def handle(request: web.Request) -> web.Response:
        asked.append((dict(request.query), request.headers["Authorization"]))
        return web.Response()

    server = TestServer(web.Application())
    server.app.router.add_get("/", handle)
    async with server, rigged() as rig, rig.worker():
        await rig.client.secrets.set("odd", "a&b=c#d e", tasks=["http"])
        url = f"{server.make_url('/')}?q=secret://mailkey&key={Secret('odd')}"
        call = {"url": url, "headers": {"Authorization": f"Bearer {OWN}"}}
        await (await rig.app.submit("http", call)).result(30)
        assert asked == [({"q": "secret://mailkey", "key": "a&b=c#d e"}, f"Bearer {VALUE}")]


PIECES = ["secret://a", "secret:", "//", "/", "\\", "a", '"', "\\u003a", "{secret:a:", "}", " "]
TEXTS = st.lists(st.sampled_from(PIECES), max_size=8).map("".join)
VALUES = st.recursive(
    TEXTS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=4
)


@settings(max_examples=50)
@given(VALUES, st.booleans())
@example({"secret://asecret://b": ""}, False)
def test_quoting_keeps_the_value_and_leaves_no_reference(value: Any, escapes: bool) -> None:
    text = json.dumps(value).replace("/", "\\/" if escapes else "/").encode()
    assert not references.explicit_secret_names(text)
    quoted = references.escape_secret_refs(text)
    assert (json.loads(quoted), references.secret_names_in(quoted)) == (value, set())
    edited = references.restore_secret_escapes(text, quoted)
    assert (json.loads(edited), references.secret_names_in(edited)) == (value, set())


def test_each_line_of_a_batch_is_resolved_by_itself() -> None:
    lines = [{"payload": markers.reference("a", MARKER)}, {"payload": "secret://a"}]
    body = markers.resolved_request("\n".join(map(json.dumps, lines)).encode(), MARKER)
    assert body == b'{"payload":"secret:\\//a"}\n{"payload": "secret://a"}'


def test_a_secret_has_a_valid_name_and_hides_its_marker() -> None:
    assert (repr(OWN), pickle.loads(pickle.dumps(OWN))) == ("Secret('mailkey')", OWN)
    with pytest.raises(ValueError, match="without a tenant"):
        Secret("red.stripe")


def test_the_command_line_sets_fields_to_secrets() -> None:
    payload = with_secrets({"a": ["{mailkey}", 0]}, ["/a/1={mailkey}", "/h/x~1y=B {mailkey}"])
    assert payload == {"a": ["{mailkey}", OWN], "h": {"x/y": f"B {OWN}"}}
    for wrong in ("mailkey", "a={mailkey}", "/a=mailkey", "/a/2={mailkey}"):
        with pytest.raises(UsageError):
            with_secrets({"a": []}, [wrong])
