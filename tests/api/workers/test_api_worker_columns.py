"""Tests the `columns` extension of the worker stream, which sends jobs and results as columns."""

import pytest
from api_fakes import serving, until
from worker_stream_link import linked

from cluster.api.workers import stream_websocket
from cluster.services.workers import result_commits


async def test_similar_jobs_come_as_columns_and_the_rest_as_rows(api):
    ids = [int(await api.submit(payload=n, max_retries=2, timeout_seconds=7)) for n in range(4)]
    other = int(await api.submit(payload="other", queue="default", max_retries=1))
    async with linked(api) as link:
        frame = await link.register(speaks=["columns", "klingon"])
        assert frame == ["registered", "w1", 10.0, [], ["columns"]]
        await link.send("credit", 9)
        head = ["like", "t", "default", 7000, 2]
        assert await link.next() == [*head, ids, [1] * 4, [b"0", b"1", b"2", b"3"], None]
        row = [other, 1, "t", "default", b'"other"', 3_600_000, 0, 0, 1]
        assert await link.next() == ["jobs", [row]]


@pytest.mark.parametrize("speaks", [["all_reports"], ["columns"], ["nulls"], ["columns", "nulls"]])
async def test_null_differs_from_no_payload_only_with_the_nulls_extension(api, speaks):
    jobs = [{"name": "t", "payload": None}, {"name": "t"}] * 4
    await api("POST", "/v1/jobs/batch", jobs)
    async with linked(api) as link:
        await link.register(speaks=speaks)
        await link.send("credit", 8)
        frame = await link.next()
        payloads = frame[7] if frame[0] == "like" else [row[4] for row in frame[1]]
    assert payloads == [b"null " if "nulls" in speaks else b"null", b"null"] * 4


async def test_completed_jobs_are_recorded_and_stale_ones_named(api):
    ids = [int(await api.submit()) for _ in range(3)]
    async with linked(api) as link:
        await link.register(speaks=["columns"])
        await link.send("credit", 3)
        await link.next()
        outputs, logs = [b"1", None, b"3"], [None, "line", None]
        await link.send("completed", 1, ids, [1, 1, 2], outputs, logs, 3)
        assert await link.next() == ["ack", 1, [ids[2]]]
        await link.send("completed", 2, [ids[2]], [1])
        assert await link.next() == ["ack", 2, []]
    assert (await api.get(f"/v1/jobs/{ids[0]}"))["output"] == 1
    assert (await api.get(f"/v1/jobs/{ids[1]}"))["output"] is None
    assert (await api.get(f"/v1/jobs/{ids[1]}/logs"))["items"] == [{"attempt": 1, "text": "line"}]
    assert (await api.get(f"/v1/jobs/{ids[2]}"))["status"] == "completed"


async def test_rows_and_columns_share_a_commit(api, node):
    ids = [int(await api.submit()) for _ in range(4)]
    async with linked(api) as link:
        await link.register(speaks=["columns"])
        await link.send("credit", 4)
        await link.next()
        node.log.held = True
        await link.send("done", 1, [[ids[0], 1]])
        await until(lambda: node.log.pending)
        before = node.proposer.commands_total
        await link.send("completed", 2, [ids[1]], [1])
        await link.send("done", 3, [[ids[2], 1, b"2", "log"], [77, 1]])
        await link.send("completed", 4, [ids[3]], [1], [b"3"])
        connection = next(iter(node.app[stream_websocket.CONNECTIONS]))
        await until(lambda: connection._committer.unacknowledged == 5)
        node.log.release()
        acks = [await link.next() for _ in range(4)]
        assert acks == [["ack", 1, []], ["ack", 2, []], ["ack", 3, [77]], ["ack", 4, []]]
        assert node.proposer.commands_total == before + 1
    outputs = [(await api.get(f"/v1/jobs/{job_id}"))["output"] for job_id in ids]
    assert outputs == [None, None, 2, 3]
    assert (await api.get(f"/v1/jobs/{ids[2]}/logs"))["items"] == [{"attempt": 1, "text": "log"}]


@pytest.mark.parametrize("kind", ["completed", "done", "failed", "released"])
async def test_a_frame_with_many_results_is_committed_in_parts_and_answered_once(
    api, node, monkeypatch, kind
):
    monkeypatch.setattr(result_commits, "FRAME_RESULTS_MAX", 2)
    monkeypatch.setattr(result_commits, "RESULTS_MERGED_MAX", 2)
    monkeypatch.setattr(result_commits, "DEFERRED_JOBS_MAX", 1)
    monkeypatch.setattr(result_commits, "ENDS_MAX", 2)
    ids = [int(await api.submit(max_retries=0)) for _ in range(5)]
    async with linked(api) as link:
        await link.register(speaks=["columns"])
        await link.send("credit", 5)
        await link.next()
        before = node.proposer.commands_total
        told = [77, *ids, 78]
        if kind == "completed":
            await link.send("completed", 1, told, [1] * 7, [b"1"] * 7)
        else:
            rest = ("E", "no good") if kind == "failed" else ()
            await link.send(kind, 1, [[job_id, 1, *rest] for job_id in told])
        await link.send("done", 2, [])
        assert await link.next() == ["ack", 1, [77, 78]]
        assert await link.next() == ["ack", 2, []]
        assert node.proposer.commands_total >= before + 4
    statuses = {(await api.get(f"/v1/jobs/{job_id}"))["status"] for job_id in ids}
    assert statuses == {{"failed": "failed", "released": "pending"}.get(kind, "completed")}


DEEP = b"[" * 700 + b"]" * 700


@pytest.mark.parametrize("at_once", [10_000, 1_000])
@pytest.mark.parametrize("speaks", [["columns"], ["all_reports"]])
async def test_an_output_that_is_nested_too_deeply_fails_its_job_alone(
    api, monkeypatch, speaks, at_once
):
    monkeypatch.setattr(result_commits, "SCANNED_AT_ONCE_BYTES", at_once)
    ids = [int(await api.submit()) for _ in range(4)]
    async with linked(api) as link:
        await link.register(speaks=speaks)
        await link.send("credit", 4)
        await link.next()
        # Invalid JSON is shown as text, so it has no nesting depth.
        outputs = [b"[" * 400 + b"]" * 400, DEEP, b"[ " * 700 + b"x", b'"' + b"[" * 2000 + b'"']
        if "columns" in speaks:
            await link.send("completed", 1, ids, [1] * 4, outputs)
        else:
            await link.send(
                "done", 1, [[i, 1, output] for i, output in zip(ids, outputs, strict=True)]
            )
        assert await link.next() == ["ack", 1, []]
    jobs = [await api.get(f"/v1/jobs/{job_id}") for job_id in ids]
    assert [job["status"] for job in jobs] == ["completed", "failed", "completed", "completed"]
    assert jobs[1]["error_type"] == "output_too_deep"
    assert "500 levels" in jobs[1]["error_message"]
    assert jobs[2]["output"] == "[ " * 700 + "x"


@pytest.mark.parametrize("logs", [None, ["first", "second", "third"]])
async def test_an_output_beyond_the_limit_fails_its_job_alone(tmp_path, logs):
    async with serving(tmp_path, output_max_bytes=10) as api:
        ids = [int(await api.submit()) for _ in range(3)]
        async with linked(api) as link:
            await link.register(speaks=["columns"])
            await link.send("credit", 3)
            await link.next()
            outputs = [b'"small"', b'"far too large"', None]
            await link.send("completed", 1, ids, [1] * 3, outputs, logs)
            assert await link.next() == ["ack", 1, []]
        small, large, none = [await api.get(f"/v1/jobs/{job_id}") for job_id in ids]
        assert (small["output"], none["status"]) == ("small", "completed")
        assert (large["status"], large["error_type"]) == ("failed", "output_too_large")
        kept = [(await api.get(f"/v1/jobs/{job_id}/logs"))["items"] for job_id in ids]
        texts = [[item["text"] for item in items] for items in kept]
        assert texts == ([[text] for text in logs] if logs else [[], [], []])
