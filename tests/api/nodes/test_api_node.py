"""Tests a node's health checks, memory limits, cluster status, metrics and OpenAPI document."""

import asyncio
import gzip
import re

import pytest
from aiohttp import web
from msgspec import Struct

from cluster.api.app import build_app
from cluster.api.http.route_table import TABLE
from cluster.api.swagger_ui import FILES, STATIC
from cluster.consensus import PeerStatus, ReadFailure, Role
from cluster.consensus.read_only_views import RaftHealth
from cluster.machine.commands import PutCalendar
from cluster.machine.feature_level_support import (
    BASE_LEVEL,
    COMMAND_LEVELS,
    STOPPED_UPGRADE,
    LevelSupport,
    highest_level_needed,
)
from cluster.machine.feature_level_support import HIGHEST_LEVEL as TOP
from cluster.machine.feature_level_support import OLDEST_SERVED_LEVEL as OLDEST
from cluster.raft_state import RaftState
from cluster.services.access.principals import PRINCIPAL, UNAUTHENTICATED
from cluster.services.nodes.health import readiness_checks

JOB_OF_LAB = {"job_type": "t", "execution_time_ms": 1}


async def test_health(api, node):
    assert await api.get("/livez") == {"status": "ok"}
    assert await api.get("/readyz") == {"status": "ok"}
    verbose = await api.get("/readyz?verbose")
    assert set(verbose["checks"].values()) == {True}
    assert verbose["warnings"] == []
    node.follow("other", "http://127.0.0.1:1")
    assert (await api("GET", "/readyz")).status == 200


def elected_with_an_open_question(node):
    node.log.held = True
    node.log.become(Role.LEADER)


def with_a_clock_nobody_vouches_for(node):
    node.log.add_peer("b")
    node.log.add_peer("c")
    node.log.become(Role.LEADER)


def behind(node):
    node.log.commit_index += 1


def with_health(node, health):
    """Overrides the node's health, because the scripted log has no disk and gets no snapshots."""
    node.raft.__class__ = type("Troubled", (RaftState,), {"health": health})


def installing(node):
    behind(node)
    with_health(node, RaftHealth(snapshot_is_arriving=True))


@pytest.mark.parametrize(
    ("trouble", "why"),
    [
        (lambda node: node.follow(None), "leader_known: no leader is known here"),
        (
            elected_with_an_open_question,
            "epoch_open: this node was elected, and waits for a majority to store",
        ),
        (
            with_a_clock_nobody_vouches_for,
            "epoch_open: this node was elected, and waits for a majority to confirm its clock",
        ),
        (behind, "caught_up: 1 of 2 committed entries are applied"),
        (installing, "entries are applied, a snapshot is arriving"),
        (
            lambda node: with_health(node, RaftHealth(disk_is_full=True)),
            "disk_takes_writes: the disk is full",
        ),
        (
            lambda node: with_health(node, RaftHealth(False, 3_100, 3_000)),
            "disk_takes_writes: the disk has not answered for 3.1 s",
        ),
        (
            lambda node: setattr(node.parts, "draining", True),
            "not_draining: this node is stopping",
        ),
    ],
)
async def test_a_node_that_is_not_ready_says_why(api, node, trouble, why):
    trouble(node)
    answer = await api("GET", "/readyz")
    assert (answer.status, answer.code) == (503, "not_ready")
    assert why in answer.json["detail"]
    assert (await api.get("/v1/cluster"))["ready"] is False
    assert (await api("GET", "/livez")).status == 200


@pytest.mark.parametrize(
    "health",
    [RaftHealth(disk_silent_ms=2_900, disk_stall_ms=3_000), RaftHealth(snapshot_is_arriving=True)],
    ids=["an fsync takes its time", "a snapshot that nobody needs any more"],
)
async def test_harmless_transient_conditions_keep_a_node_ready(api, node, health):
    with_health(node, health)
    assert (await api("GET", "/readyz")).status == 200


async def test_a_node_warns_before_its_memory_runs_out(api, node):
    node.parts.vitals.memory.limit = 1000 << 20
    node.parts.vitals.memory.note(850 << 20)
    ready = await api.get("/readyz?verbose")
    assert ready["warnings"] == ["850 of 1,000 MiB of memory are in use"]
    assert (await api.get("/v1/cluster"))["warnings"] == ready["warnings"]
    await api.submit()


async def test_without_memory_new_work_is_refused_and_old_work_goes_on(api, node):
    first = await api.submit(max_retries=0)
    memory = node.parts.vitals.memory
    memory.limit = 1000 << 20
    memory.note(910 << 20)
    one = {"name": "t"}
    for path, body in (("/v1/jobs", one), ("/v1/jobs/batch", [one, one]), ("/jobs", JOB_OF_LAB)):
        answer = await api("POST", path, body)
        assert (answer.status, answer.code) == (503, "memory_full"), path
        assert "910 of 1,000 MiB of memory are in use" in answer.json["detail"]
        assert answer.headers["Retry-After"] == "5"
    worker = await api.worker()
    (job,) = await worker.take()
    assert await node.registry.complete(worker.id, [job.job_id], [job.attempt], None, None) == []
    assert (await api.get(f"/v1/jobs/{first}"))["status"] == "completed"
    memory.note(840 << 20)
    await api.submit()


async def test_the_largest_backlog_is_refused_first_and_the_rest_goes_on(api, node):
    payload = "x" * 5_000
    await api("POST", "/v1/jobs/batch", [{"name": "t", "queue": "big", "payload": payload}] * 10)
    for queue in ("a", "b", "c"):
        await api.submit(queue=queue)
    memory = node.parts.vitals.memory
    memory.limit = 1000 << 20
    memory.note(850 << 20)
    await api.submit(queue="big")  # triggers the search for the largest queue
    memory.note(950 << 20)
    refused = await api("POST", "/v1/jobs", {"name": "t", "queue": "big"})
    assert (refused.code, "'big' has a large part" in refused.json["detail"]) == (
        "memory_full", True
    )  # fmt: skip
    for queue in ("a", "new"):
        await api.submit(queue=queue)
    memory.note(970 << 20)
    assert (await api("POST", "/v1/jobs", {"name": "t", "queue": "new"})).code == "memory_full"


async def test_a_large_batch_is_refused_before_it_is_read(api, node):
    memory = node.parts.vitals.memory
    memory.limit = 100 << 20
    memory.note(60 << 20)
    broken = b"[" * (7 << 20)
    refused = await api("POST", "/v1/jobs/batch", broken)
    assert (refused.code, "send fewer jobs at a time" in refused.json["detail"]) == (
        "memory_full", True
    )  # fmt: skip
    assert (await api("POST", "/v1/jobs/batch", b"[" * (1 << 20))).code != "memory_full"


async def test_the_cluster_is_shown(api, node):
    cluster = await api.get("/v1/cluster")
    assert (cluster["node_id"], cluster["leader_id"]) == (node.raft.node_id, node.raft.node_id)
    assert (cluster["leader"], cluster["is_leader"]) == (node.raft.leader_http, True)
    assert cluster["members"][0]["role"] == "leader"
    assert cluster["consensus"] == {"fsync_p50_ms": 0.2}


async def test_the_feature_level_is_shown_and_raised(api, node):
    raft = node.raft
    shown = await api.get("/v1/cluster")
    known = {"level": TOP, "known": TOP, "willing": TOP, "raises_in_seconds": None}
    assert shown["feature_level"] == known
    assert shown["members"][0]["feature_levels"] == [OLDEST, TOP]
    node.set_level(OLDEST)
    node.log.add_peer("b", **LevelSupport(TOP, held=OLDEST).meta())
    shown = await api.get("/v1/cluster")
    assert shown["feature_level"] == {**known, "level": OLDEST, "willing": OLDEST}
    assert [row["feature_level_max"] for row in shown["members"]] == [None, OLDEST]
    node.log.others.append(PeerStatus("c", False, {}, 0, None))
    answer = await api("POST", "/v1/cluster/upgrade")
    assert (answer.status, answer.code) == (409, "upgrade_refused")
    assert f"b limits the level to {OLDEST}" in answer.json["detail"]
    assert "c is not connected" in answer.json["detail"]
    node.log.others = []
    trial = await api("POST", "/v1/cluster/upgrade", {"dry_run": True})
    assert trial.json == {"before": OLDEST, "level": TOP, "dry_run": True}
    assert raft.feature_level == OLDEST
    done = await api("POST", "/v1/cluster/upgrade", {"to": TOP})
    assert (done.status, done.json) == (200, {"before": OLDEST, "level": TOP, "dry_run": False})
    assert raft.feature_level == TOP
    assert (await api("POST", "/v1/cluster/upgrade", {"to": OLDEST})).code == "upgrade_refused"
    assert (await api("POST", "/v1/cluster/upgrade", {"to": 0})).status == 422


async def test_a_command_above_the_feature_level_is_a_conflict(api, node, monkeypatch, request):
    node.set_level(OLDEST)
    monkeypatch.setitem(COMMAND_LEVELS, PutCalendar, TOP)
    highest_level_needed.cache_clear()
    request.addfinalizer(highest_level_needed.cache_clear)
    answer = await api("POST", "/v1/calendars", {"name": "de", "days": ["2026-12-25"]})
    assert (answer.status, answer.code) == (409, "feature_level")
    assert "quorate cluster upgrade" in answer.json["detail"]


async def test_leadership_can_be_handed_over(api, node):
    node.log.add_peer("n2")
    answer = await api("POST", "/v1/cluster/transfer", {"to": "n2"})
    assert (answer.status, answer.json) == (200, {"leader_id": "n2"})
    assert (await api("POST", "/v1/cluster/transfer")).status == 200
    answer = await api("POST", "/v1/cluster/transfer", {"to": "nobody"})
    assert (answer.status, answer.code) == (409, "transfer_failed")


async def test_metrics_are_prometheus_text(api):
    await api.submit()
    answer = await api("GET", "/metrics")
    assert answer.status == 200
    assert answer.headers["Content-Type"].startswith("text/plain")
    assert b"jobs_scheduled_total 1.0" in answer.raw


async def test_totals_are_not_shown_before_a_node_that_starts_has_caught_up(api, node):
    """Counters would go backwards, and Prometheus's `rate()` would count all past jobs again."""
    await api.submit()
    node.metrics.is_catching_up, node.log.read_failure = True, ReadFailure.NO_QUORUM
    early = (await api("GET", "/metrics")).raw
    assert b"quorate_raft_is_leader" in early
    for name in (b"jobs_scheduled_total", b"dead_letters_total", b"queue_depth", b"job_duration"):
        assert name not in early
    node.log.read_failure = None
    assert b"jobs_scheduled_total 1.0" in (await api("GET", "/metrics")).raw


async def test_the_document_is_valid_and_complete(api):
    from openapi_spec_validator import validate  # The import takes half a second.

    answer = await api("GET", "/openapi.json")
    document = answer.json
    validate(document)
    assert document["openapi"] == "3.1.0"
    described = {
        (method.upper(), path)
        for path, operations in document["paths"].items()
        for method in operations
    }
    assert described == {(row.method, row.path) for row in TABLE}
    again = await api("GET", "/openapi.json", If_None_Match=answer.headers["ETag"])
    assert (again.status, again.raw) == (304, b"")


async def test_the_document_says_what_the_decoder_enforces(api):
    document = await api.get("/openapi.json")
    job = document["components"]["schemas"]["JobRequest"]
    assert job["additionalProperties"] is False
    assert job["properties"]["max_retries"]["maximum"] == 100
    assert job["properties"]["name"]["maxLength"] == 128
    text = job["properties"]["on_conflict"]["description"]
    assert all(f"{value}: " in text for value in job["properties"]["on_conflict"]["enum"])
    submit = document["paths"]["/v1/jobs"]["post"]
    assert {p["name"] for p in submit["parameters"]} == {
        "Idempotency-Key",
        "X-Quorate-Key-TTL",
        "X-Quorate-From-Job",
    }
    own = {"200", "201", "409", "413", "422", "429", "default"}
    assert own | {"400", "401", "403", "415", "503", "504"} == set(submit["responses"])
    assert {"Location", "Idempotency-Replayed"} < submit["responses"]["201"]["headers"].keys()
    assert "Retry-After" in submit["responses"]["503"]["headers"]
    listed = document["paths"]["/v1/jobs"]["get"]
    limit = next(p for p in listed["parameters"] if p["name"] == "limit")
    assert (limit["in"], limit["schema"]["maximum"]) == ("query", 500)
    batch = document["paths"]["/v1/jobs/batch"]["post"]
    assert "application/x-ndjson" in batch["requestBody"]["content"]


@pytest.mark.parametrize(
    ("method", "path", "status", "answers"),
    [
        ("post", "/v1/jobs", "200", ["JobAnswer", "ForgottenJob"]),
        ("post", "/v1/jobs", "201", ["JobAnswer", "ScheduleAnswer"]),
        ("post", "/v1/jobs/batch", "207", ["BatchAnswer", "BatchMinimal"]),
        ("put", "/v1/schedules/{schedule_id}", "201", ["ScheduleChanged"]),
        ("put", "/v1/calendars/{name}", "201", ["CalendarAnswer"]),
        ("post", "/v1/schedules/{schedule_id}/backfill", "200", ["BackfillAnswer"]),
    ],
)
async def test_the_document_knows_every_success(api, method, path, status, answers):
    document = await api.get("/openapi.json")
    content = document["paths"][path][method]["responses"][status]["content"]
    schema = content["application/json"]["schema"]
    refs = [each["$ref"] for each in schema.get("anyOf", [schema])]
    assert [ref.rpartition("/")[2] for ref in refs] == answers


async def test_the_document_knows_the_type_of_every_answer(api):
    paths = (await api.get("/openapi.json"))["paths"]
    for path in ("/metrics", "/docs", "/openapi.json"):
        [media] = paths[path]["get"]["responses"]["200"]["content"]
        assert (await api("GET", path)).headers["Content-Type"].startswith(media)


async def test_the_document_lists_the_most_used_tags_first(api):
    document = (await api("GET", "/openapi.json")).json
    tags = list(
        dict.fromkeys(
            tag
            for path in document["paths"].values()
            for operation in path.values()
            for tag in operation["tags"]
        )
    )
    assert tags[:3] == ["jobs", "schedules", "calendars"]
    assert set(tags[-3:]) == {"documentation", "dashboard", "lab"}


def heirs(kind):
    for heir in kind.__subclasses__():
        yield heir
        yield from heirs(heir)


def test_inherited_struct_fields_keep_their_order():
    """The order shows in responses and validation errors. A field that a subclass redeclares would
    move to the front unless the subclass also sets `kw_only`."""
    compared = 0
    for heir in set(heirs(Struct)):
        if heir.__module__.startswith(("cluster.api", "cluster.services", "quorate.wire")):
            for kind in heir.__mro__[1:]:
                if issubclass(kind, Struct) and kind is not Struct:
                    own = kind.__struct_fields__
                    assert tuple(n for n in heir.__struct_fields__ if n in own) == own, heir
                    compared += 1
    assert compared > 100


def test_operation_ids_are_unique():
    names = [row.handler.__name__ for row in TABLE]
    assert sorted(names) == sorted(set(names))


async def test_the_page_loads_nothing_from_elsewhere(api):
    page = await api("GET", "/docs")
    assert page.headers["Content-Type"] == "text/html; charset=utf-8"
    text = page.raw.decode()
    links = re.findall(r'(?:src|href)="([^"]+)"', text)
    assert links and all(link.startswith("/docs/") for link in links)
    assert "http" not in text
    assert not re.search(r"<script>|<style|\son\w+=", text)
    policy = page.headers["Content-Security-Policy"]
    assert "script-src 'self';" in policy and "default-src 'none'" in policy
    assert "http" not in policy and "unsafe-eval" not in policy
    for link in links:
        assert (await api("GET", link)).status == 200
    init = await api("GET", "/docs/init.js")
    assert b"http" not in init.raw and b"/openapi.json" in init.raw


@pytest.mark.parametrize("name", ["swagger-ui-bundle.js", "swagger-ui.css"])
async def test_swagger_ui_is_served_compressed_or_plain(api, name):
    async with api.client.get(f"/docs/{name}") as packed:
        assert packed.headers["Content-Encoding"] == "gzip"
        body = await packed.read()
    plain = await api("GET", f"/docs/{name}", Accept_Encoding="identity")
    assert "Content-Encoding" not in plain.headers
    assert plain.raw == body == gzip.decompress((STATIC / f"{name}.gz").read_bytes())
    assert plain.headers["Content-Type"] == FILES[name]


@pytest.mark.parametrize("name", ["swagger-ui.css.gz", "..%2Fapp.py", "nothing.js"])
async def test_nothing_else_is_served(api, name):
    answer = await api("GET", f"/docs/{name}")
    assert (answer.status, answer.code) == (404, "not_found")


@pytest.fixture
async def address(node):
    """Serves the app as a node does and yields its address. Test servers would cancel handlers."""
    runner = web.AppRunner(build_app(node.parts), access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield runner.addresses[0]
    await runner.cleanup()


async def test_a_client_that_leaves_while_a_leader_is_elected_is_no_error(node, address, caplog):
    """The body never arrives, and no client is left to get an error. Found by killing leaders."""
    caplog.set_level("DEBUG", "quorate.api")
    node.follow(None)
    reader, other = await asyncio.open_connection(*address)

    async def answered():
        """Makes a round trip, so that the event loop has handled everything sent before it."""
        other.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b"200 OK" in await reader.readline()
        await reader.readuntil(b"}")

    _, writer = await asyncio.open_connection(*address)
    writer.write(b"POST /v1/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
    await writer.drain()
    await answered()
    writer.close()
    await writer.wait_closed()
    await answered()
    node.lead()
    async with asyncio.timeout(60):
        while not caplog.records:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
    other.close()
    assert [(r.levelname, "client left" in r.message) for r in caplog.records] == [("DEBUG", True)]


@pytest.mark.parametrize("consistency", ["stale", "linearizable"])
async def test_a_state_of_an_older_level_is_not_served(api, node, consistency):
    node.follow("b")
    node.set_level(OLDEST - 1)
    answer = await api("GET", f"/v1/jobs?consistency={consistency}")
    assert (answer.status, answer.code) == (503, "not_ready")
    assert STOPPED_UPGRADE in answer.json["detail"]
    assert "feature level" in readiness_checks(node.parts)["epoch_open"]
    assert (await api.get("/v1/cluster"))["feature_level"]["level"] == OLDEST - 1
    node.set_level(OLDEST)
    assert (await api("GET", f"/v1/jobs?consistency={consistency}")).status == 200
    assert not readiness_checks(node.parts)["epoch_open"]


async def test_readiness_names_the_members_that_run_an_earlier_release(node):
    node.set_level(OLDEST - 1)
    node.log.add_peer("old-member", **LevelSupport(OLDEST, lowest=BASE_LEVEL).meta())
    reason = readiness_checks(node.parts)["epoch_open"]
    assert "old-member" in reason
    assert STOPPED_UPGRADE in reason
    token = PRINCIPAL.set(UNAUTHENTICATED)
    assert "old-member" not in readiness_checks(node.parts)["epoch_open"]
    PRINCIPAL.reset(token)
