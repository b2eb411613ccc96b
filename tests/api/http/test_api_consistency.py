"""Tests the three read consistency levels: which node answers, and when a read is refused."""

import asyncio

import pytest

from cluster.api.http.route_table import TABLE
from cluster.consensus import PeerStatus, ReadFailure
from cluster.history import HistoryError
from cluster.services.base.parameters import ReadQuery

LEVELS = ["stale", "leader", "linearizable"]
LOCAL = {"/livez", "/readyz", "/metrics", "/docs", "/docs/{file}", "/openapi.json"}
LOCAL |= {"/v1/cluster/clock/reading", "/v1/debug"}
LOCAL |= {"/v1/cluster/history", "/v1/cluster/history/piece", "/v1/cluster/log"}
LOCAL |= {"/v1/cluster/log/entries", "/v1/cluster/submissions"}
LOCAL |= {"/", "/dashboard/{file}", "/answer/{link}"}
LOCAL |= {"/v1/access/login", "/v1/access/return"}
LOCAL |= {"/v1/stats/stream", "/v1/cells/{name}/member"}
# A check-in writes, but accepts GET because many programs can send nothing else.
WRITES = {"/v1/checkins/{name}/{secret}", "/v1/checkins/{name}/{secret}/{ending}"}
T = {"name": "t"}


def reads():
    return [row for row in TABLE if issubclass(row.query, ReadQuery)]


def test_every_get_of_replicated_state_takes_a_level():
    without = {row.path for row in TABLE if row.method == "GET" and row not in reads()}
    assert without == LOCAL | WRITES | {"/v1/workers/stream"}
    assert [row.path for row in reads() if row.method != "GET"] == ["/v1/jobs/status"]


FORKING_READS = [row for row in reads() if row.path == "/v1/forecast"]
OTHER_READS = [row for row in reads() if row not in FORKING_READS]


@pytest.mark.parametrize(
    "rows",
    [*(OTHER_READS[n::3] for n in range(3)), pytest.param(FORKING_READS, marks=pytest.mark.real)],
)
async def test_every_read_honours_its_level(pair, rows):
    leader, follower = pair
    for row in rows:
        path = row.path.replace("{job_id}", "1").replace("{schedule_id}", "s").replace("{", "")
        await _honours_its_level(leader, follower, row, path.replace("}", ""))
        leader.node.log.read_indexes = follower.node.log.read_indexes = 0


async def _honours_its_level(leader, follower, row, path):
    method = row.method
    body = {"ids": ["1"]} if method == "POST" else None
    for level, index in (("stale", "1"), ("leader", "1000")):
        answer = await follower(method, f"{path}?consistency={level}", body)
        assert answer.headers["X-Quorate-Index"] == index, (path, level)
        assert follower.node.log.read_indexes == 0, (path, level)
    answer = await follower(method, f"{path}?consistency=linearizable", body)
    # The node that answers first confirms the read index.
    assert answer.headers["X-Quorate-Index"] == ("1000" if row.reads_leader_memory else "1"), path
    confirmed = (0, 1) if row.reads_leader_memory else (1, 0)
    assert (follower.node.log.read_indexes, leader.node.log.read_indexes) == confirmed, path
    answer = await follower(method, f"{path}?consistency=perhaps", body)
    assert (answer.status, answer.code) == (422, "validation"), path
    assert [error["pointer"] for error in answer.json["errors"]] == ["/consistency"], path
    assert "leader, linearizable, stale" in answer.json["detail"], path


async def test_the_default_level_is_leader_except_for_the_cluster_status(pair):
    _, follower = pair
    assert (await follower("GET", "/v1/stats")).headers["X-Quorate-Index"] == "1000"
    assert (await follower("GET", "/v1/cluster")).json["node_id"] == "b"
    assert (await follower("GET", "/v1/cluster?consistency=leader")).json["node_id"] == "a"


async def test_the_document_names_levels_and_defaults(api):
    paths = (await api.get("/openapi.json"))["paths"]

    def level(path, method="get"):
        (found,) = [p for p in paths[path][method]["parameters"] if p["name"] == "consistency"]
        return found

    assert sorted(level("/v1/jobs")["schema"]["enum"]) == sorted(LEVELS)
    assert level("/v1/jobs")["in"] == "query"
    assert level("/v1/jobs")["schema"]["default"] == "leader"
    assert level("/v1/cluster")["schema"]["default"] == "stale"
    assert level("/v1/jobs/status", "post")
    assert "majority" in level("/v1/jobs")["schema"]["description"]


async def test_writes_and_the_nodes_own_pages_take_no_level(api):
    for method, path in (("POST", "/v1/jobs"), ("GET", "/livez"), ("GET", "/metrics")):
        answer = await api(method, f"{path}?consistency=stale", T if method == "POST" else None)
        assert (answer.status, answer.code) == (422, "validation")
        assert answer.json["errors"][0]["pointer"] == "/consistency"


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (ReadFailure.NO_LEADER, "no_quorum"),
        (ReadFailure.NO_QUORUM, "no_quorum"),
        (ReadFailure.NO_ANSWER, "no_quorum"),
        (ReadFailure.BEHIND, "not_ready"),
        (ReadFailure.STOPPED, "not_ready"),
        (ReadFailure.OVERLOADED, "overloaded"),
    ],
)
async def test_a_read_that_cannot_be_confirmed_is_refused_and_a_stale_one_is_not(
    api, node, failure, code
):
    await api.submit()
    node.log.read_failure = failure
    answer = await api("GET", "/v1/jobs/1?consistency=linearizable")
    assert (answer.status, answer.code) == (503, code)
    assert answer.headers["Retry-After"] == "1"
    assert "consistency=stale" in answer.json["detail"]
    node.follow(None)
    assert (await api("GET", "/v1/jobs/1?consistency=stale")).json["job_id"] == "1"


async def test_a_confirmed_read_sees_a_job_as_finished_before_it_is_on_disk(api, node):
    """A finished job waits in memory before it is written, and reads must find it there."""
    node.history._writer_store.write = lambda *_, **__: (_ for _ in ()).throw(OSError("slow disk"))
    job_id = await api.submit()
    assert (await api("POST", f"/v1/jobs/{job_id}/cancel")).status == 200
    for path in (f"/v1/jobs/{job_id}", f"/jobs/{job_id}"):
        answer = await api("GET", f"{path}?consistency=linearizable")
        assert (answer.status, answer.json["status"]) == (200, "cancelled")
    listed = await api.get("/v1/jobs?consistency=linearizable&status=cancelled")
    assert [job["job_id"] for job in listed["items"]] == [str(job_id)]
    del node.history._writer_store.write


@pytest.mark.parametrize("asked", ["follower", "leader"])
async def test_a_job_missing_from_one_history_is_found_in_another(pair, asked):
    """A node that was restored from a snapshot never saw the job end."""
    leader, follower = pair
    lacking = follower if asked == "follower" else leader
    lacking.node.log.others.insert(0, peer("http://127.0.0.1:1"))
    leader.node.log.add_peer("b", follower.url)
    job_id = await leader.submit()
    assert (await leader("POST", f"/v1/jobs/{job_id}/cancel")).status == 200
    follower.node.raft.state = leader.node.raft.state
    if asked == "leader":
        follower.node.parts.history = leader.node.history
        leader.node.parts.history = Nothing()
    for path in (f"/v1/jobs/{job_id}", f"/v1/jobs/{job_id}/timeline", f"/jobs/{job_id}"):
        for level in ("linearizable", "leader"):
            answer = await lacking("GET", f"{path}?consistency={level}")
            assert answer.status == 200, (path, level)
    assert (await lacking.get(f"/v1/jobs/{job_id}"))["status"] == "cancelled"
    stale = await lacking("GET", f"/v1/jobs/{job_id}?consistency=stale")
    assert (stale.status, stale.code) == (404, "unknown_job")
    never = await lacking("GET", "/v1/jobs/999?consistency=linearizable")
    assert (never.status, never.code) == (404, "unknown_job")


async def test_another_node_answers_while_a_history_cannot_be_read(pair):
    leader, follower = pair
    leader.node.log.add_peer("b", follower.url)
    job_id = await leader.submit()
    await leader("POST", f"/v1/jobs/{job_id}/cancel")
    follower.node.raft.state = leader.node.raft.state
    follower.node.parts.history = leader.node.history
    leader.node.parts.history = Unreadable()
    for asked in pair:
        for path in (f"/v1/jobs/{job_id}", f"/v1/jobs/{job_id}/timeline"):
            assert (await asked("GET", path)).status == 200, path
        listed = await asked.get("/v1/jobs?status=cancelled")
        assert [job["job_id"] for job in listed["items"]] == [job_id]
    follower.node.parts.history = Unreadable()
    answer = await leader("GET", f"/v1/jobs/{job_id}")
    assert (answer.status, answer.code) == (503, "history_unavailable")


async def test_a_job_in_no_history_is_unknown_and_causes_no_request_loop(pair):
    leader, follower = pair
    leader.node.log.add_peer("b", follower.url)
    leader.node.raft.state.next_job_id = 100  # job 7 ended long ago and was pruned everywhere
    follower.node.raft.state = leader.node.raft.state
    answer = await follower("GET", "/v1/jobs/7?consistency=linearizable")
    assert (answer.status, answer.code) == (404, "unknown_job")
    assert (follower.node.log.read_indexes, leader.node.log.read_indexes) == (1, 1)


def peer(url):
    return PeerStatus(url, True, {"http": url.removeprefix("http://")}, 0, 0.0)


class Nothing:
    """A history that has nothing."""

    is_complete = False
    gaps = ()

    def get(self, job_id):
        return None

    async def lookup(self, job_id):
        return None

    async def lookup_many(self, job_ids):
        return {}

    def visible(self, row):
        return row


class Unreadable(Nothing):
    """A history whose disk fails."""

    async def lookup(self, job_id):
        raise HistoryError("the disk fails")

    def missing_ranges(self, index):
        return ()

    async def list(self, *which, **more):
        raise HistoryError("the disk fails")


async def test_a_follower_waits_for_a_job_by_itself(pair):
    """`wait` does not need the leader, because every node sees the job's end in the log."""
    leader, follower = pair
    await leader.submit()
    follower.node.log.apply(leader.node.log.entries[-1])
    waiting = asyncio.create_task(follower.get("/v1/jobs/1?wait=5&consistency=linearizable"))
    while not follower.node.waiters._watchers:  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert (await leader("POST", "/v1/jobs/1/cancel")).status == 200
    follower.node.log.apply(leader.node.log.entries[-1])
    assert (await waiting)["status"] == "cancelled"


async def test_reads_are_counted_by_level(pair):
    leader, follower = pair
    for level in LEVELS:
        await follower("GET", f"/v1/stats?consistency={level}")
    own = (await follower("GET", "/metrics")).raw
    assert b'quorate_reads_total{level="stale"} 1.0' in own
    assert b'quorate_reads_total{level="linearizable"} 1.0' in own
    assert b'quorate_reads_total{level="leader"} 0.0' in own
    assert b'quorate_reads_total{level="leader"} 1.0' in (await leader("GET", "/metrics")).raw
