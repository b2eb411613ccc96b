"""URLs, errors, tenants and the result backend."""

import asyncio
import json
import math
import threading
import uuid
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("celery")

from aiohttp import web
from aiohttp.test_utils import RawTestServer
from celery import Celery, exceptions
from celery.app.task import Context
from celery.result import ResultSet
from kombu import Connection
from kombu.exceptions import OperationalError
from kombu.utils import json as kombu_json

from bench.peers.cluster import Quorate
from chaos.live.processes import free_ports
from quorate import SyncClient
from quorate.clients.sync import LoopThread
from quorate.contrib.broker import broadcasts, messages
from quorate.contrib.broker.chords import Chord
from quorate.contrib.broker.cluster import Address, Cluster, ConnectionFailed

from .conftest import PATIENCE, Project, until
from .project import make_app

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked_celery")]


def test_the_parts_of_a_url() -> None:
    address = Address.parse("quorates://:qrt_1%40eu@a,b:1,[::1]/shop?tls_ca=/ca&retry_seconds=1.5")
    assert address.nodes == ("https://a:8000", "https://b:1", "https://[::1]:8000")
    assert address[1:] == ("qrt_1@eu", "shop:", 1.5, ("/ca", None, None))
    for query in ("tls=1", "retry_seconds=soon"):
        with pytest.raises(exceptions.ImproperlyConfigured, match="Its options are"):
            Address.parse(f"quorate://a?{query}")


def test_celery_does_not_show_the_key() -> None:
    app = make_app("quorate://:hush@127.0.0.1:1,127.0.0.1:2", "quorate://")
    connection = app.connection()
    shown = [
        connection.as_uri(),
        connection.info()["hostname"],
        make_app(app.conf.broker_url).backend.as_uri(),
    ]
    assert "hush" not in json.dumps([*shown, app.bugreport()])
    assert connection.clone().transport.address.key == "hush"
    assert app.backend.cluster is connection.transport.cluster


def test_an_unreachable_cluster_raises_operational_error() -> None:
    url = f"quorate://127.0.0.1:{free_ports(1)[0]}?retry_seconds=0"
    app = make_app(url, broker_transport_options={"max_retries": 0})
    with pytest.raises(OperationalError, match="cannot reach"):
        app.send_task("echo", retry=False)
    with pytest.raises(OperationalError):
        app.AsyncResult("any").get()


def test_an_eta_may_be_any_time(project: Project) -> None:
    for countdown in (-2e9, -1, 0.0001, 2e9):
        (job,) = project.jobs(project.call("echo", countdown=countdown))
        assert countdown < 1 or job.reason == "scheduled"


def test_redis_commands_on_a_channel_name_the_cause(project: Project) -> None:
    with project.app.connection() as connection, pytest.raises(OSError, match="is Quorate"):
        connection.channel().client.llen("celery")


def test_a_full_queue_refuses_the_sender(project: Project) -> None:
    project.client.queues.change(project.queue, jobs_max=1)
    with pytest.raises(exceptions.TimeoutError):
        project.call("echo").get(timeout=0.05)
    with pytest.raises(OperationalError, match="maximum of 1"):
        project.call("echo")


@pytest.mark.counts_work
@pytest.mark.parametrize(
    ("lost", "countdown"),
    [("/v1/jobs/batch", None), ("/v1/broker/messages", 5), ("/v1/queues/", 5)],
)
def test_a_retry_by_kombu_makes_no_second_job(
    project: Project, lost: str, countdown: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, losses = Cluster.request, [ConnectionFailed("the response was lost")]

    def lossy(self: Cluster, method: str, path: str, *args: Any, **options: Any) -> bytes:
        response = request(self, method, path, *args, **options)
        if path.startswith(lost) and losses:
            raise losses.pop()
        return response

    monkeypatch.setattr(Cluster, "request", lossy)
    assert (len(project.jobs(project.call("echo", countdown=countdown))), losses) == (1, [])


def test_headers_arrive_as_with_kombus_encoder() -> None:
    plain = [None, True, 1.0, 1e300, 10**40, "é", "secret://a", [{"a": []}], "__type__"]
    typed = [datetime.now(UTC), uuid.uuid4(), Decimal(1), b"", b"\xff", math.nan, "\ud800"]
    for value in [*plain, *typed, (1, 2), {1: 2}, {None: 1}]:
        properties = {"delivery_tag": messages.Publication("t"), "delivery_info": {}}
        sent = {"body": "", "content-type": "", "headers": {"x": value}, "properties": properties}
        received = messages.from_payload(messages.to_payload(sent))["headers"]["x"]
        assert repr(received) == repr(kombu_json.loads(kombu_json.dumps(value)))


def test_a_sender_is_answered_before_its_own_process_receives_the_message(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit, events = messages._submit_small, list[str]()
    monkeypatch.setattr(messages, "RESPONSE_SECONDS", PATIENCE)
    with Connection(project.url) as sending, Connection(project.url) as receiving:
        queue = receiving.SimpleQueue("plain")

        def answered_late(*arguments: Any) -> bool:
            submit(*arguments)
            until(lambda: queue.channel.jobs and queue.channel.jobs.open)
            until(lambda: not receiving.transport._calls)  # The consumer has taken the job.
            events.append("answered")
            return True

        monkeypatch.setattr(messages, "_submit_small", answered_late)
        sender = threading.Thread(target=sending.SimpleQueue("plain").put, args=[1])
        sender.start()
        queue.get(timeout=PATIENCE).ack()
        events.append("received")
        sender.join()
    assert events == ["answered", "received"]


@pytest.mark.counts_work
def test_unread_replies_stay_on_the_leader_until_one_is_taken(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broadcasts, "UNREAD_SECONDS", 10 * PATIENCE)
    inbox = project.app.backend.cluster.part(broadcasts.Broadcasts).open_inbox("replies")
    with Connection(project.url) as connection:
        for number in (1, 2, 3):
            connection.Producer().publish(number, routing_key="replies", delivery_mode=1)
            until(lambda number=number: len(inbox) == min(number, 2))
    until(lambda: inbox._wanted)
    assert [until(inbox.take)["body"] for _ in range(3)] == [b"1", b"2", b"3"]
    inbox.close()


@pytest.mark.counts_work
def test_plain_kombu_messages_are_durable(project: Project) -> None:
    with Connection(project.url) as connection:
        connection.SimpleQueue("plain").put({"n": 1})
    for is_acknowledged in (False, True):
        with Connection(project.url) as connection:
            message = connection.SimpleQueue("plain").get(timeout=PATIENCE)
            assert message.payload == {"n": 1}
            if is_acknowledged:
                message.ack()
    (job,) = project.client.jobs.iterate(queue=f"{project.name}:plain")
    assert (job.status, job.attempt) == ("completed", 2)


@pytest.mark.counts_work
def test_members_of_a_chord_may_run_again_at_any_point(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend, body = project.app.backend, project.signature("total")
    result = body.freeze()

    def end(index: int) -> None:
        request = Context(id=f"m{index}", group="g", group_index=index, chord=body)
        backend.mark_as_done(request.id, index, request)

    backend.set_chord_size("g", 2)
    end(1)
    end(1)
    assert not project.jobs(result)
    with monkeypatch.context() as patch:  # The worker is lost after it has sent the body.
        patch.setattr(Chord, "_close", lambda self: None)
        end(0)
    for index in (1, 0, 0):
        end(index)
    assert [job.payload["body"][0] for job in project.jobs(result)] == [[[0, 1]]]
    assert not [*backend.cluster.pinned(f"{project.name}:chord-unlock-")]

    backend.apply_chord(("g", []), body)  # The same ids are sent again.
    end(0)
    backend.set_chord_size("g", 2)
    end(1)
    assert len(project.jobs(result)) == 2


def test_evicted_results_come_from_the_history(tmp_path: Path, monkeypatch: Any) -> None:
    from cluster.services.broker import records
    from quorate.testing import local_node

    monkeypatch.setattr(records, "MEMORY_BYTES_MAX", 3_000)
    context = local_node()
    thread = LoopThread(lambda: asyncio.sleep(0))
    url = thread.run(context.__aenter__())
    try:
        with SyncClient(url) as client, Project(client, f"quorate{url[4:]}", tmp_path) as project:
            project.worker("solo")
            failed = project.call("read", "missing")
            large, expired = project.call("echo", "x" * 70_000), project.call("echo", expires=0.001)
            ignored = project.call("echo", ignore_result=True)
            for result in (failed, large, expired, ignored):
                project.ended_job(result)
            for n in range(5):
                project.app.backend.mark_as_started(f"other-{n}")
            results = [project.ended_job(r := project.call("echo", n)) and r for n in range(12)]
            backend = project.app.backend
            assert backend.get(backend.get_key_for_task(results[1].id)) is None
            assert isinstance(failed.result, FileNotFoundError)
            assert project.app.ResultSet(results).get(PATIENCE) == [*range(12)]
            assert (large.state, expired.state, ignored.state) == ("SUCCESS", "REVOKED", "PENDING")
            for read in (lambda r: r.result, lambda r: r.get(), lambda r: ResultSet([r]).get()):
                with pytest.raises(exceptions.BackendGetMetaError, match="was evicted"):
                    read(project.app.AsyncResult(large.id))
            results[0].forget()
            assert project.app.AsyncResult(results[0].id).state == "PENDING"
    finally:
        thread.run(context.__aexit__(None, None, None))
        thread.stop()


def test_tenants_with_keys_and_tls(tmp_path: Path) -> None:
    server, ca = Quorate(tmp_path, 1, has_tls=True), tmp_path / "ca.crt"
    thread = LoopThread(server.stop)
    try:
        thread.run(server.start())
        key, admin_key = ((tmp_path / f"{role}.key").read_text() for role in ("worker", "admin"))
        url = f"quorates://:{key}@{server.url.removeprefix('https://')}?tls_ca={ca}"
        with (
            SyncClient(server.url, key=admin_key, tls_ca=ca) as admin,
            Project(admin, url, tmp_path) as project,
        ):
            project.worker()
            result = project.call("echo", 7)
            assert result.get(PATIENCE) == 7
            job = project.ended_job(result)
            assert (job.queue, job.output["result"]) == (f"shop.{project.queue}", 7)
            assert project.app.control.ping(timeout=PATIENCE, limit=1)

            other_key = admin.access.create("other", "submitter", tenant="other").key
            other = make_app(project.url.replace(key, other_key))
            assert other.AsyncResult(result.id).state == "PENDING"
            assert other.control.ping(timeout=0.5) == []

            countdown = project.call("echo", countdown=3_600)
            other.control.revoke(countdown.id)
            assert [job.reason for job in project.jobs(countdown)] == ["scheduled"]
            operator_key = admin.access.create("operator", "operator", tenant="shop").key
            make_app(project.url.replace(key, operator_key)).control.revoke(countdown.id)
            assert project.jobs(countdown)[-1].status == "cancelled"
            until(lambda: f"revoked:{countdown.id}" in project.runs())
            project.call("echo", task_id=countdown.id, countdown=3_600)
            until(lambda: project.runs().count(f"revoked:{countdown.id}") == 2)

            for wrong_key, message in (("qrt_1_2", "key"), ("password", "is not an API key")):
                wrong = make_app(project.url.replace(key, wrong_key), broker_connection_timeout=0.1)
                with pytest.raises(OperationalError, match=message):
                    wrong.send_task("echo", retry=False)
    finally:
        thread.stop()


async def test_a_running_task_asks_for_the_reserve_of_a_full_cluster() -> None:
    from_jobs = list[str | None]()

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path != "/v1/jobs/batch":
            return web.json_response({"items": [], "ready": 0})
        from_jobs.append(request.headers.get("X-Quorate-From-Job"))
        if len(from_jobs) < 3:
            return web.json_response({"code": "memory_full"}, status=503)
        return web.json_response({"ids": ["1"], "errors": []}, status=201)

    async with RawTestServer(answer) as server:
        app = Celery(
            broker=f"quorate://127.0.0.1:{server.port}?retry_seconds=0", set_as_current=False
        )

        @app.task(shared=False)
        def invoice() -> None:
            app.send_task("mail", retry=False)

        await asyncio.to_thread(invoice.apply, throw=True)
    assert from_jobs[:3] == ["true"] * 3
