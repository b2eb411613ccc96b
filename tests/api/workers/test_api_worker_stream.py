"""Tests the WebSocket protocol between a worker and the leader, frame by frame."""

import asyncio
import gc
import weakref

import msgspec
import pytest
from aiohttp import WSMsgType
from api_fakes import serving, until
from worker_stream_link import OFFER, linked

from cluster.actors.errors import Overloaded
from cluster.api.http.forwarding import RELAY_HEADER
from cluster.api.workers import stream_websocket
from cluster.api.workers.frame_codec import REGISTER_BYTES_MAX, decode
from cluster.consensus import ProposalOutcome
from cluster.services.workers import result_commits
from cluster.services.workers.reports import BadFrame
from quorate.wire.frames.from_worker import Done


async def test_a_worker_registers_takes_jobs_and_reports(api):
    ids = [int(await api.submit(payload={"n": n}, timeout_seconds=9)) for n in range(3)]
    async with linked(api) as link:
        assert await link.register() == ["registered", "w1", 10.0, []]
        worker = await api.get("/v1/workers/w1")
        assert (worker["name"], worker["slots"], worker["labels"]) == ("w", 4, {"zone": "a"})
        assert (worker["status"], worker["protocol"]) == ("active", "stream")
        await link.send("credit", 2)
        kind, jobs = await link.next()
        assert kind == "jobs"
        assert jobs == [
            [ids[0], 1, "t", "default", b'{"n":0}', 9000, 0, 0, 3],
            [ids[1], 1, "t", "default", b'{"n":1}', 9000, 0, 0, 3],
        ]
        await link.send("done", 1, [[ids[0], 1, b'"out"', "log"], [ids[1], 1]], 2)
        frames = [await link.next(), await link.next()]
        assert ["ack", 1, []] in frames
        assert ["jobs", [[ids[2], 1, "t", "default", b'{"n":2}', 9000, 0, 0, 3]]] in frames
        await link.send("failed", 2, [[ids[2], 1, "OSError", "gone", False, "trace"]], 1)
        assert await link.next() == ["ack", 2, []]
    done = await api.get(f"/v1/jobs/{ids[0]}")
    assert (done["status"], done["output"]) == ("completed", "out")
    assert (await api.get(f"/v1/jobs/{ids[0]}/logs"))["items"] == [{"attempt": 1, "text": "log"}]
    failed = await api.get(f"/v1/jobs/{ids[2]}")
    assert (failed["status"], failed["error_type"]) == ("failed", "OSError")


def lengths(told, kind):
    """Returns the set of field counts of the frames of type `kind`."""
    return {len(frame) for frame in told if frame[0] == kind}


async def test_empty_trailing_fields_are_omitted(api):
    """A worker in another language would take an empty string for a value and parse it as JSON."""
    first, second = [int(await api.submit(max_retries=1)) for _ in range(2)]
    async with linked(api) as link:
        told = [await link.register()]
        await link.send("credit", 2)
        told.append(await link.next())
        await link.send("checkpoint", [[first, 1, b'{"page":3}']])
        await link.send("released", 1, [[first, 1], [second, 1]], 2)
        again = {}
        while len(again) < 2:
            told.append(await link.next())
            if told[-1][0] == "jobs":
                again |= {row[0]: row for row in told[-1][1]}
        assert again[first][9:] == [b'{"page":3}']
        assert again[second][9:] == []
        await api("POST", "/v1/workers/w1/drain")
        told.append(await link.next())
    assert [lengths(told, kind) for kind in ("registered", "drain")] == [{4}, {1}]


async def test_stale_results_are_named_in_the_ack(api):
    job_id = int(await api.submit())
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        await link.next()
        await link.send("done", 7, [[job_id, 2, None, None], [999, 1, None, None]])
        assert await link.next() == ["ack", 7, [job_id, 999]]
        await link.send("released", 8, [[job_id, 1], [5, 5]])
        assert await link.next() == ["ack", 8, [5]]
    job = await api.get(f"/v1/jobs/{job_id}")
    assert (job["status"], job["failures"]) == ("pending", 0)


async def test_results_that_arrive_during_a_commit_share_the_next_one(api, node):
    ids = [int(await api.submit()) for _ in range(4)]
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 4)
        await link.next()
        node.log.held = True
        await link.send("done", 1, [[ids[0], 1]])
        await until(lambda: node.log.pending)
        before = node.proposer.commands_total
        await link.send("done", 2, [[ids[1], 1], [77, 1]])
        await link.send("done", 3, [[ids[2], 1]])
        await link.send("failed", 4, [[ids[3], 1, "E", "m", False]])
        connection = next(iter(node.app[stream_websocket.CONNECTIONS]))
        await until(lambda: connection._committer.unacknowledged == 5)
        node.log.release()
        acks = [await link.next() for _ in range(4)]
        assert acks == [["ack", 1, []], ["ack", 2, [77]], ["ack", 3, []], ["ack", 4, []]]
        assert node.proposer.commands_total == before + 2  # one of both done frames, one failed


async def test_cancel_and_drain_reach_the_worker(api):
    job_id = await api.submit()
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        await link.next()
        await api("POST", f"/v1/jobs/{job_id}/cancel")
        assert await link.next() == ["stop", [[int(job_id), 1]]]
        drained = await api("POST", "/v1/workers/w1/drain")
        assert drained.json["status"] == "draining"
        assert await link.next() == ["drain"]


@pytest.mark.parametrize("speaks", [["all_reports"], ["columns"]])
async def test_jobs_that_are_large_together_come_in_frames_that_a_worker_reads(
    api, monkeypatch, speaks
):
    monkeypatch.setattr("cluster.api.workers.frame_codec.JOBS_BYTES_MAX", 1_000)
    payload = "x" * 398
    ids = [int(await api.submit(payload=payload)) for _ in range(7)]
    async with linked(api) as link:
        await link.register(slots=10, speaks=speaks)
        await link.send("credit", 10)
        rows = []
        while len(rows) < 7:
            kind, jobs = await link.next()
            assert (kind, len(jobs) <= 2) == ("jobs", True)
            rows += jobs
        assert [(row[0], row[4]) for row in rows] == [(i, f'"{payload}"'.encode()) for i in ids]


async def test_a_frame_with_too_many_items_is_refused_before_it_is_read(api):
    async with linked(api) as link:
        await link.register()
        await link.socket.send_bytes(b"\x92\xa3log\xdd\x00\x18\x6a\x00" + b"\x90" * 0x186A00)
        kind, code, text = await link.next()
        assert (kind, code) == ("error", "bad_frame")
        assert "length <= 50000" in text


async def test_progress_and_live_logs_are_shown(api, node):
    job_id = await api.submit()
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        await link.next()
        await link.send("progress", [[int(job_id), 1, 0.25, "a quarter"]])
        await link.send("log", [[int(job_id), 1, "line 1\n"]])
        await until(lambda: node.live.log_text(int(job_id)))
        assert (await api.get(f"/v1/jobs/{job_id}"))["progress"] == {
            "fraction": 0.25,
            "message": "a quarter",
            "estimated_end": None,
        }
        logs = await api.get(f"/v1/jobs/{job_id}/logs")
        assert logs["items"] == [{"attempt": 1, "text": "line 1\n"}]


async def test_bye_commits_earlier_results_and_deregisters(api, node):
    ids = [int(await api.submit()) for _ in range(2)]
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 2)
        await link.next()
        await link.send("done", 1, [[ids[0], 1]])
        await link.send("bye")
        assert await link.next() == ["ack", 1, []]
        assert await link.next() is None  # no `moved`, which would make the worker reconnect
    await until(lambda: not node.app[stream_websocket.CONNECTIONS])
    assert (await api.get("/v1/workers"))["items"] == []
    assert (await api.get(f"/v1/jobs/{ids[0]}"))["status"] == "completed"
    returned = await api.get(f"/v1/jobs/{ids[1]}")
    assert (returned["status"], returned["failures"]) == ("pending", 0)


async def test_a_broken_connection_commits_results_and_marks_the_worker_lost(api, node):
    job_id = int(await api.submit())
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        await link.next()
        await link.send("done", 1, [[job_id, 1]])
    await until(lambda: not node.app[stream_websocket.CONNECTIONS])
    assert (await api.get(f"/v1/jobs/{job_id}"))["status"] == "completed"
    assert not node.registry.is_connected(1)
    assert (await api.get("/v1/workers/w1"))["status"] == "lost"


async def test_a_worker_that_comes_back_keeps_its_running_jobs(api, node):
    ids = [int(await api.submit()) for _ in range(2)]
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 2)
        await link.next()
    await api("POST", f"/v1/jobs/{ids[1]}/cancel")
    async with linked(api) as link:
        running = [[ids[0], 1], [ids[1], 1]]
        frame = await link.register(worker_id="w1", running=running)
        assert frame == ["registered", "w1", 10.0, []]
        assert await link.next() == ["stop", [[ids[1], 1]]]  # keeps its resources until it ends
        await link.send("done", 1, [[ids[0], 1]])
        assert await link.next() == ["ack", 1, []]


async def test_an_output_beyond_the_limit_fails_its_job_alone(tmp_path):
    async with serving(tmp_path, output_max_bytes=10) as api:
        ids = [int(await api.submit()) for _ in range(2)]
        async with linked(api) as link:
            await link.register()
            await link.send("credit", 2)
            await link.next()
            await link.send("done", 1, [[ids[0], 1, b'"small"'], [ids[1], 1, b'"far too large"']])
            assert await link.next() == ["ack", 1, []]
        assert (await api.get(f"/v1/jobs/{ids[0]}"))["output"] == "small"
        large = await api.get(f"/v1/jobs/{ids[1]}")
        assert (large["status"], large["error_type"]) == ("failed", "output_too_large")


@pytest.mark.parametrize(
    "first",
    [
        msgspec.msgpack.encode(["heartbeat"]),
        msgspec.msgpack.encode(["register"]),
        msgspec.msgpack.encode(["register", {**OFFER, "slots": 0}]),
        msgspec.msgpack.encode(["register", {**OFFER, "worker_id": "seven"}]),
        b"\xc1",
        b"",
    ],
)
async def test_a_bad_registration_gets_an_error_and_is_closed(api, first):
    async with linked(api) as link:
        await link.socket.send_bytes(first)
        frame = await link.next()
        assert frame[:2] == ["error", "bad_frame"]
        assert await link.next() is None


MALFORMED_FRAMES = [
    ["done", "x", []],
    ["done", 1, [[1 << 63, 1]]],
    ["failed", 1, [[1, -1, "E", "m"]]],
    ["completed", 1, [5, 6], [1]],
    ["completed", 1, [5, 6], [1, 1], [None]],
    ["credit"],
    ["credit", 1 << 40],
    [["done"]],
    {},
    ["register", {}],
    ["register", OFFER],
]


async def test_a_malformed_frame_gets_an_error_and_is_closed(api):
    for frame in MALFORMED_FRAMES:
        async with linked(api) as link:
            await link.register()
            await link.socket.send_bytes(msgspec.msgpack.encode(frame))
            assert (await link.next())[:2] == ["error", "bad_frame"], frame
            assert await link.next() is None


async def test_text_frames_are_malformed(api):
    async with linked(api) as link:
        await link.register()
        await link.socket.send_str("hello")
        assert (await link.next())[:2] == ["error", "bad_frame"]


async def test_unknown_frames_and_further_fields_are_ignored(api):
    async with linked(api) as link:
        await link.register(shoe_size=43)
        await link.send("wave", 1, 2)
        await link.send("heartbeat", "extra")
        await link.send("done", 5, [], 0, "extra")
        assert await link.next() == ["ack", 5, []]


async def test_a_node_that_stops_leading_redirects_its_workers(api, node):
    async with linked(api) as link:
        await link.register()
        node.follow("other", "http://127.0.0.1:1")
        assert await link.next() == ["moved", "http://127.0.0.1:1"]
        assert await link.next() is None


async def test_results_of_unknown_outcome_are_not_acknowledged(api, node):
    job_id = int(await api.submit())
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        await link.next()
        node.log.fate = ProposalOutcome.UNKNOWN
        await link.send("done", 1, [[job_id, 1]])
        assert await link.next() == ["moved", node.raft.leader_http]


async def test_a_follower_refuses_the_upgrade_and_names_the_leader(api, node):
    node.follow("other", "http://127.0.0.1:1")
    answer = await api(
        "GET", "/v1/workers/stream", Upgrade="websocket", Connection="Upgrade",
        Sec_WebSocket_Version="13", Sec_WebSocket_Key="dGhlIHNhbXBsZSBub25jZQ==",
    )  # fmt: skip
    assert (answer.status, answer.code) == (503, "not_leader")
    assert answer.json["leader"] == "http://127.0.0.1:1"
    node.follow(None)
    assert (await api("GET", "/v1/workers/stream")).json["leader"] is None


async def test_the_stream_is_no_ordinary_resource(api):
    answer = await api("GET", "/v1/workers/stream")
    assert (answer.status, answer.code) == (426, "upgrade_required")


@pytest.mark.usefixtures("no_pauses")
async def test_heartbeats_flow_and_silence_ends_the_link(tmp_path):
    async with serving(tmp_path, worker_ttl_seconds=0.15) as api, linked(api) as link:
        await link.register()
        beats = 0
        async with asyncio.timeout(60):
            while (message := await link.socket.receive()).type is WSMsgType.BINARY:
                assert msgspec.msgpack.decode(message.data) == ["heartbeat"]
                beats += 1
        assert beats >= 1
        await until(lambda: not api.node.app[stream_websocket.CONNECTIONS])


async def test_no_heartbeat_precedes_a_slow_registration(api, node, monkeypatch):
    """A worker reconnects if the first frame is not `registered`."""
    register = node.registry.register

    async def register_after_a_tick(spec, previous_id, running, connection, **options):
        connection._send_queue._timer.cancel()
        connection._send_queue._tick()
        await asyncio.sleep(0)
        return await register(spec, previous_id, running, connection, **options)

    monkeypatch.setattr(node.registry, "register", register_after_a_tick)
    async with linked(api) as link:
        await link.send("register", OFFER)
        assert msgspec.msgpack.decode(await link.socket.receive_bytes())[0] == "registered"


@pytest.mark.real
async def test_a_worker_that_reads_nothing_is_cut_off(api, node, monkeypatch):
    monkeypatch.setattr(stream_websocket, "BYTES_MAX", 1 << 20)
    async with linked(api) as link:
        await link.register()
        connection = next(iter(node.app[stream_websocket.CONNECTIONS]))
        await until(lambda: node.registry.is_connected(1))
        for _ in range(20):
            connection._send_queue.put(b"\x91\xa1x" + b"\xc0" * 100_000)
        assert connection._send_queue.closing
        await until(lambda: not node.registry.is_connected(1))


async def test_too_many_results_stop_the_reading(api, node, monkeypatch):
    monkeypatch.setattr(stream_websocket, "RESULTS_WAITING_MAX", 5)
    async with linked(api) as link:
        await link.register()
        node.log.held = True
        for seq in range(10):
            await link.send("done", seq, [[1000 + seq, 1], [2000 + seq, 1]])
        connection = next(iter(node.app[stream_websocket.CONNECTIONS]))
        await until(lambda: connection._committer.unacknowledged > 5)
        assert connection._committer.unacknowledged < 20
        node.log.release()
        for seq in range(10):
            assert await link.next() == ["ack", seq, [1000 + seq, 2000 + seq]]


async def test_results_wait_while_the_leader_has_too_much_to_do(api, node, monkeypatch):
    monkeypatch.setattr(result_commits, "OVERLOAD_PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(result_commits, "OVERLOAD_TRIES_MAX", 3)
    add, calls = node.registry.completions.add, []

    def busy(report):
        calls.append(report)
        if len(calls) in (1, 2) or len(calls) > 3:
            raise Overloaded("busy")
        add(report)

    node.registry.completions.add = busy
    async with linked(api) as link:
        await link.register()
        await link.send("done", 1, [[5, 1]])
        assert await link.next() == ["ack", 1, [5]]
        await link.send("done", 2, [[5, 1]])
        assert await link.next() == ["error", "try_again", "busy"]
        assert await link.next() is None
    assert len(calls) == 6


async def test_a_closed_connection_is_freed_without_the_garbage_collector(api, node):
    """A reference cycle would effectively leak, because a node collects its oldest generation only
    once per fifty million objects."""
    job_id = int(await api.submit())
    gc.collect()
    gc.disable()
    try:
        async with linked(api) as link:
            await link.register()
            await link.send("credit", 1)
            await link.next()
            await link.send("done", 1, [[job_id, 1]])
            assert await link.next() == ["ack", 1, []]
            (connection,) = node.app[stream_websocket.CONNECTIONS]
            watched = weakref.ref(connection)
            del connection
        await until(lambda: not node.app[stream_websocket.CONNECTIONS])
        await until(lambda: watched() is None)
    finally:
        gc.enable()


async def test_a_stopping_node_redirects_its_workers(tmp_path):
    async with serving(tmp_path) as api, linked(api) as link:
        await link.register()
        await stream_websocket.close_worker_streams(api.node.app)
        assert (await link.next())[0] == "moved"


def test_frames_of_this_release_are_understood_without_trailing_fields():
    frame = decode(msgspec.msgpack.encode(["done", 1, [[7, 2]]]))
    assert isinstance(frame, Done)
    assert (frame.items[0].job_id, frame.items[0].output, frame.credit) == (7, None, 0)
    assert decode(msgspec.msgpack.encode(["news", 1])) is None
    with pytest.raises(BadFrame):
        decode(msgspec.msgpack.encode(["done", 1, [[7]]]))


def test_only_the_beginning_of_a_frame_tells_its_type():
    packed = msgspec.msgpack.encode
    assert decode(b"\x93" + packed("of tomorrow") + b"\xc1") is None  # the rest is not looked at
    for wrong in (b"", b"\xc1", b"\x91\xa9of", packed([7]), packed("done"), packed(["done", 1])):
        with pytest.raises(BadFrame):
            decode(wrong)
    with pytest.raises(BadFrame, match="registers with at most"):
        decode(packed(["register", {"running": bytes(REGISTER_BYTES_MAX)}]))
    with pytest.raises(BadFrame, match="at most 16 fields"):
        decode(packed(["heartbeat", *bytes(100_000)]))


async def test_a_reelected_leader_drops_chunks_whose_predecessors_it_lacks(api, node):
    job_id = int(await api.submit())
    async with linked(api) as link, linked(api) as again:
        assert "pieces" in (await link.register(speaks=["pieces"]))[4]
        await link.send("credit", 1)
        assert (await link.next())[0] == "jobs"
        await link.send("pieces", 1, [[job_id, 1, 1, [b"1", b"2"]]])
        assert await link.next() == ["ack", 1, []]
        node.follow(None)
        node.registry._to_redirect.clear()  # The redirect is still on its way.
        node.lead()
        await link.send("pieces", 2, [[job_id, 1, 3, [b"3"]]])  # sent before the redirect arrives
        await link.send("done", 3, [[999, 1]])
        assert await link.next() == ["ack", 3, [999]]
        await again.register(worker_id="w1", running=[[job_id, 1]])
        await again.send("pieces", 1, [[job_id, 1, 1, [b"1", b"2", b"3", b"4"]]])
        await again.send("done", 2, [[job_id, 1]])
        told = (await api("GET", f"/v1/jobs/{job_id}/events")).raw
        while b"event: end" not in told:
            told += (await api("GET", f"/v1/jobs/{job_id}/events")).raw
    assert [told.count(b'data: {"value":%d}' % n) for n in range(1, 5)] == [1] * 4
    assert b"event: gap" not in told


async def test_a_connection_that_never_registers_is_closed(api):
    async with linked(api) as link:
        assert (await link.next())[:2] == ["error", "bad_frame"]
        assert await link.next() is None


async def test_every_part_of_a_long_frame_is_handled(api, monkeypatch):
    monkeypatch.setattr(stream_websocket, "DONE_AT_ONCE", 2)
    monkeypatch.setattr(stream_websocket, "REPORTS_AT_ONCE", 2)
    ids = [int(await api.submit()) for _ in range(5)]
    async with linked(api) as link:
        await link.register(slots=5)
        await link.send("credit", 5)
        assert len((await link.next())[1]) == 5
        await link.send("log", [[job_id, 1, f"of {job_id}"] for job_id in ids])
        await asyncio.sleep(0.01)
        for job_id in ids:
            logs = await api.get(f"/v1/jobs/{job_id}/logs")
            assert [item["text"] for item in logs["items"]] == [f"of {job_id}"]
        await link.send("done", 7, [[999, 1], *([job_id, 1] for job_id in ids)])
        assert await link.next() == ["ack", 7, [999]]
    assert api.node.raft.state.totals.completed == 5


async def test_a_goodbye_that_is_not_committed_does_not_look_like_a_clean_end(api, node):
    async with linked(api) as link:
        await link.register()
        node.log.refusing = True
        await link.send("bye")
        assert (await link.next())[:2] == ["error", "try_again"]
    assert 1 in node.raft.state.tables.workers


async def test_a_bug_while_results_are_committed_makes_the_worker_send_them_again(api, node):
    def broken(report):
        raise KeyError("a bug")

    node.registry.completions.add = broken
    async with linked(api) as link:
        await link.register()
        await link.send("done", 1, [[5, 1]])
        assert (await link.next())[:2] == ["error", "try_again"]
        assert await link.next() is None


async def test_a_worker_cannot_take_over_the_id_of_another_tenants_worker(tenants):
    offer = {"queues": ["default"], "tasks": ["t"], "speaks": []}
    theirs = (await tenants("blue", "POST", "/v1/workers", offer)).json["worker_id"]
    async with linked(tenants.api, **tenants.keys["red"]) as link:
        own = (await link.register(worker_id=theirs))[1]
        assert own != theirs
    async with linked(tenants.api, **tenants.keys["red"]) as link:
        assert (await link.register(worker_id=own))[1] == own
    assert (await tenants.get("blue", f"/v1/workers/{theirs}"))["protocol"] == "poll"


async def test_a_follower_relays_the_stream_of_a_worker_that_cannot_reach_the_leader(pair):
    leader, follower = pair
    job_id = int(await leader.submit())
    async with linked(follower, **{RELAY_HEADER: "1"}) as link:
        await link.register()
        await link.send("credit", 1)
        assert (await link.next())[0] == "jobs"
        await link.send("done", 1, [[job_id, 1]])
        assert await link.next() == ["ack", 1, []]
    await until(lambda: not leader.node.registry.is_connected(1))


async def test_a_stopping_workers_result_of_unknown_outcome_is_committed_again(api, node):
    job_id = int(await api.submit())
    async with linked(api) as link:
        await link.register()
        await link.send("credit", 1)
        await link.next()
        await link.send("over", [[job_id, 1]])
        await link.send("drain")
        assert await link.next() == ["drain"]
        assert node.registry.overrunning_jobs(1) == [job_id]
        node.log.held = True
        await link.send("done", 1, [[job_id, 1]])
        await until(lambda: node.log.pending)
        node.log.lose(committed=False)
        node.log.release()
        assert await link.next() == ["ack", 1, []]
    assert node.raft.state.totals.completed == 1


async def test_a_failure_of_unknown_outcome_is_not_acknowledged(api, node):
    async with linked(api) as link:
        await link.register()
        node.log.fate = ProposalOutcome.UNKNOWN
        await link.send("failed", 1, [[5, 1, "OSError", "gone"]])
        assert (await link.next())[0] == "moved"


async def test_waiting_results_are_committed_in_bounded_commands(api, node, monkeypatch):
    monkeypatch.setattr(result_commits, "RESULTS_MERGED_MAX", 2)
    monkeypatch.setattr(result_commits, "DEFERRED_JOBS_MAX", 1)
    async with linked(api) as link:
        await link.register()
        node.log.held = True
        for seq in range(6):
            await link.send("done", seq, [[100 + seq, 1]])
        await asyncio.sleep(0.01)
        node.log.release()
        assert [await link.next() for _ in range(6)] == [["ack", n, [100 + n]] for n in range(6)]
    assert [len(command.job_ids) for command in node.log.commands()[-4:]] == [1, 2, 2, 1]


@pytest.mark.parametrize(("limit", "value"), [("FRAMES_MAX", 2), ("BYTES_MAX", 200_000)])
async def test_a_full_send_queue_ends_the_connection(api, node, monkeypatch, limit, value):
    monkeypatch.setattr(stream_websocket, limit, value)
    async with linked(api) as link:
        await link.register()
        (connection,) = node.app[stream_websocket.CONNECTIONS]
        for _ in range(3):
            assert not connection._send_queue.closing
            connection._send_queue.put(bytes(100_000))
        assert await link.next() is None
