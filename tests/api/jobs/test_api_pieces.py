"""Tests how nodes store the chunks (pieces) that a running job streams, and serve them."""

import asyncio
import re
from typing import Any

import msgspec
import pytest

from cluster.actors.workers import stream_chunks as pieces
from cluster.api.jobs import progress
from cluster.machine.commands import ReleaseJobs
from cluster.machine.stored.jobs.tables import streamed_jobs
from quorate.wire.frames.from_worker import PiecesItem


def told(raw: bytes) -> list[Any]:
    """Parses an event stream into its chunk values and its restart, gap and end events."""
    found: list[Any] = []
    for event in raw.decode().split("\n\n"):
        fields = dict(line.split(": ", 1) for line in event.split("\n") if ": " in line)
        match fields.get("event"):
            case "piece":
                found.append(msgspec.json.decode(fields["data"])["value"])
            case "restart" | "gap" as kind:
                found.append((kind, msgspec.json.decode(fields["data"])))
            case "end":
                found.append("END")
    return found


def words(start: int, stop: int) -> list[bytes]:
    return [b"%d" % number for number in range(start, stop)]


async def test_readers_resume_from_their_last_event_id(api, node, monkeypatch):
    monkeypatch.setattr(pieces, "JOB_BYTES_MAX", 2_000)
    job_id, worker = int(await api.submit()), await api.worker()
    await worker.take()
    board = node.parts.live.streams

    def send(number: int, texts: list[bytes], **more: Any) -> None:
        board.add_chunks(worker.id, [PiecesItem(job_id, 1, number, texts, **more)])

    async def read(last_id: str = "") -> list[Any]:
        headers = {"Last-Event-ID": last_id} if last_id else {}
        return told((await api("GET", f"/v1/jobs/{job_id}/events", **headers)).raw)

    send(1, words(1, 11))
    send(8, words(8, 13))  # resent after a lost connection
    async with api.client.get(f"/v1/jobs/{job_id}/events") as answer:
        raw = b""
        while b"id: p1.12\n" not in raw:
            raw += await answer.content.readany()
        async with api.client.get(f"/v1/jobs/{job_id}/events?pieces=new") as late:
            await late.content.readuntil(b"\n\n")
            send(13, words(13, 16), step=b'"last"')
            new = await late.content.readuntil(b"id: p1.15\n") + b"data: {}"
            assert told(new[: new.index(b"event: piece\nid: p1.15")]) == [13, 14]
        send(16, [], is_last=True)
        await node.registry.complete(worker.id, [job_id], [1], None, None)
        raw += await answer.read()
    assert told(raw) == [*range(1, 16), "END"]
    assert b'data: {"value":13,"step":"last"}' in raw
    assert await read() == [*range(1, 16), "END"]
    assert await read("p1.13") == [14, 15, "END"]
    assert await read("p2.0") == ["END"]
    assert (await read("p1.99999999999"))[-1] == "END"


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_a_stalled_reader_is_cut_off_and_blocks_no_other_reader(api, node, monkeypatch):
    monkeypatch.setattr(progress, "LATE_SECONDS", 0.1)
    cut_off, run = asyncio.Event(), progress.EventWriter.run

    async def observed_run(self, view):
        try:
            await run(self, view)
        finally:
            if self.limit.expired():
                cut_off.set()

    monkeypatch.setattr(progress.EventWriter, "run", observed_run)
    job_id, worker = int(await api.submit()), await api.worker()
    await worker.take()
    path, text = f"/v1/jobs/{job_id}/events", b'"%b"' % (b"x" * 200_000)
    url = api.client.make_url(path)
    lazy, writer = await asyncio.open_connection(url.host, url.port, limit=1_000)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    async with api.client.get(path) as answer:
        for number in range(1, 101):
            item = PiecesItem(job_id, 1, number, [text])
            node.parts.live.streams.add_chunks(worker.id, [item])
            raw = b""
            while b"id: p1.%d\n" % number not in raw:
                raw = raw[-100:] + await answer.content.readany()
    await cut_off.wait()  # Reading any earlier would save the lazy reader.
    got = await lazy.read()  # ends, though the job does not
    assert b"id: p1.1\n" in got and b"id: p1.100\n" not in got
    writer.close()


async def test_evicted_chunks_are_reported_as_a_gap(api, node, monkeypatch):
    monkeypatch.setattr(pieces, "JOB_BYTES_MAX", 2_000)
    job_id, worker = int(await api.submit()), await api.worker()
    await worker.take()
    for number in range(1, 101):
        item = PiecesItem(job_id, 1, number, [b"%d" % number])
        node.parts.live.streams.add_chunks(worker.id, [item])
    await node.registry.complete(worker.id, [job_id], [1], None, None)
    path = f"/v1/jobs/{job_id}/events"
    gap, first, *rest = told((await api("GET", path)).raw)
    assert gap == ("gap", {"pieces": first - 1}) and first > 50
    assert rest == [*range(first + 1, 101), "END"]
    gap, *_ = told((await api("GET", path, **{"Last-Event-ID": "p1.10"})).raw)
    assert gap == ("gap", {"pieces": first - 11})


async def test_chunks_of_a_finished_job_are_accepted_only_from_its_worker(api, node):
    job_id, worker = int(await api.submit()), await api.worker()
    await worker.take()
    await node.registry.complete(worker.id, [job_id], [1], None, None)
    path, board = f"/v1/jobs/{job_id}/events", node.parts.live.streams
    board.add_chunks(worker.id + 1, [PiecesItem(job_id, 1, 1, [b'"forged"'])])
    assert told((await api("GET", path)).raw) == ["END"]
    item = PiecesItem(job_id, 1, 3, [b'"late"'])
    board.add_chunks(worker.id, [item, PiecesItem(job_id, 1, 4, [], is_last=True)])
    assert told((await api("GET", path, **{"Last-Event-ID": "p1.2"})).raw) == ["late", "END"]


async def test_a_worker_can_send_chunks_over_http(api, node):
    job_id, worker = await api.submit(), await api.worker()
    await worker.take()
    path = f"/v1/jobs/{job_id}/pieces"
    body = b'{"attempt": 1, "pieces": [{"a":\n 1}, "two\\n\\nevent: end"], "step": ["b",\n7]}'
    assert (await api("PUT", path, body)).json == {"next": 3}
    lacking = {"attempt": 1, "pieces": [9], "number": 9, "oldest": 2}
    assert (await api("PUT", path, lacking)).json == {"next": 3}  # chunks 3 to 8 must come first
    assert (await api("PUT", path, {**lacking, "oldest": 9})).json == {"next": 10}
    assert (await api("PUT", path, {"attempt": 2, "pieces": [1]})).code == "stale_attempt"
    await node.registry.complete(worker.id, [int(job_id)], [1], None, None)
    raw = (await api("GET", f"/v1/jobs/{job_id}/events")).raw
    assert told(raw) == [{"a": 1}, "two\n\nevent: end", ("gap", {"pieces": 6}), 9, "END"]
    assert b'"step":["b",7]}' in raw


@pytest.mark.parametrize("text", [b"1\n\nevent: end", b"1,2", b"{", b""])
def test_a_piece_is_one_json_value(text: bytes) -> None:
    with pytest.raises(ValueError, match="piece"):
        pieces.validate_chunks(PiecesItem(1, 1, 1, [text, b"1"]))


async def second_attempt(api, node) -> tuple[int, Any]:
    """Starts a job's second attempt, on a leader that has no chunks of the first attempt."""
    job_id, worker = int(await api.submit()), await api.worker()
    await worker.take()
    await node.parts.proposer.propose(ReleaseJobs(worker.id, [job_id], [1]))
    await worker.take()
    node.parts.live.streams._leads_since_ms = float("inf")
    return job_id, worker


@pytest.mark.parametrize("by_request", [False, True])
@pytest.mark.parametrize("count", [3, 4])
async def test_a_new_leader_reports_a_gap_only_if_the_earlier_attempt_sent_more(
    api, node, monkeypatch, count: int, by_request: bool
):
    monkeypatch.setattr(pieces, "YOUNG_S", float("inf"))
    job_id, worker = await second_attempt(api, node)
    board = node.parts.live.streams
    board.add_chunks(
        worker.id, [PiecesItem(job_id, 2, 1, [b"7"]), PiecesItem(job_id, 2, 2, [], is_last=True)]
    )
    await node.registry.complete(worker.id, [job_id], [2], None, None)
    path = f"/v1/jobs/{job_id}"
    async with api.client.get(f"{path}/events", headers={"Last-Event-ID": "p1.3"}) as answer:
        if by_request:
            last = {"attempt": 1, "pieces": [], "number": count + 1, "is_last": True}
            await api("PUT", f"{path}/pieces", last)
        else:
            board.add_chunks(worker.id, [PiecesItem(job_id, 1, count + 1, [], is_last=True)])
        gaps = [("gap", {"pieces": None})] if count > 3 else []
        assert told(await answer.read()) == [*gaps, 7, "END"]


@pytest.mark.parametrize("has_sent", [False, True])
async def test_a_last_attempt_that_sends_nothing_leaves_no_gap(api, node, monkeypatch, has_sent):
    monkeypatch.setattr(pieces, "YOUNG_S", 0.0)
    job_id, worker = await second_attempt(api, node)
    await node.registry.complete(worker.id, [job_id], [2], None, None)
    if has_sent:
        node.parts.live.streams.note_end(job_id, 2, 5)
    raw = (await api("GET", f"/v1/jobs/{job_id}/events", **{"Last-Event-ID": "p2.0"})).raw
    assert told(raw) == [("gap", {"pieces": None})] * has_sent + ["END"]


GAP = ("gap", {"pieces": None})


async def run_attempts(api, node, *sent: list[bytes], new_leader_before: int = 0) -> str:
    """Runs a job with one attempt for each list of chunks, and returns the path of its events."""
    job_id = int(await api.submit())
    worker = await api.worker(slots=len(sent))  # It has no credit left for the next job.
    streams = node.parts.live.streams
    for attempt, texts in enumerate(sent, 1):
        if attempt == new_leader_before:
            streams._on_leadership(True)
        await asyncio.sleep(0.1)
        await worker.take()
        if texts:
            streams.add_chunks(worker.id, [PiecesItem(job_id, attempt, 1, texts)])
        if attempt < len(sent):
            await node.parts.proposer.propose(ReleaseJobs(worker.id, [job_id], [attempt]))
    await node.registry.complete(worker.id, [job_id], [len(sent)], None, None)
    return f"/v1/jobs/{job_id}/events"


@pytest.mark.parametrize("remembered", [1, 100])
async def test_a_late_reader_gets_a_gap_only_if_the_job_has_streamed(
    api, node, monkeypatch, remembered
):
    monkeypatch.setattr(pieces, "RETENTION_S", 1.0)
    monkeypatch.setattr(streamed_jobs, "JOBS_MAX", remembered)
    streamed = [await run_attempts(api, node, [b"1"]), await run_attempts(api, node, [b"1"], [])]
    silent = await run_attempts(api, node, [], [])
    await asyncio.sleep(2)
    for path in streamed:
        assert told((await api("GET", path)).raw) == [GAP, "END"]
        assert told((await api("GET", f"{path}?pieces=new")).raw) == ["END"]
    assert told((await api("GET", silent)).raw) == ["END"]


@pytest.mark.parametrize(
    ("last_id", "expected"), [("0", [GAP, 3]), ("p2.0", [GAP, 3]), ("p3.0", [3])]
)
async def test_the_chunks_that_an_earlier_leader_had_are_a_gap(
    api, node, monkeypatch, last_id, expected
):
    monkeypatch.setattr(pieces, "YOUNG_S", 0.0)
    path = await run_attempts(api, node, [b"1"], [b"2"], [b"3"], new_leader_before=3)
    raw = (await api("GET", path, **{"Last-Event-ID": last_id})).raw
    assert told(raw) == [*expected, "END"]


@pytest.mark.parametrize("last_id", ["0", "p1.1", "p2.0"])
@pytest.mark.parametrize("kept", [[], [3]])
async def test_an_evicted_attempt_is_a_gap(api, node, last_id, kept):
    path = await run_attempts(api, node, [b"1"], [b"2"], [b"3"])
    (buffer,) = node.parts.live.streams._streams.values()
    buffer.trim(buffer.size // 3 * len(kept))
    assert told((await api("GET", path, **{"Last-Event-ID": last_id})).raw) == [GAP, *kept, "END"]


async def test_indented_json_stays_on_one_line(api, node):
    body = b'{"name": "simulate", "payload": {\r\n  "text": "a\\nb"\n}}'
    job_id = (await api("POST", "/v1/jobs", body)).json["id"]
    await api("POST", f"/v1/jobs/{job_id}/cancel")
    raw = (await api("GET", f"/v1/jobs/{job_id}/events")).raw
    last_line = raw.strip().splitlines()[-1]
    assert msgspec.json.decode(last_line.removeprefix(b"data: "))["payload"] == {"text": "a\nb"}


async def test_a_position_from_before_a_restore_gives_a_gap(api, node):
    job_id, worker = int(await api.submit()), await api.worker()
    await worker.take()
    path, board = f"/v1/jobs/{job_id}/events", node.parts.live.streams
    board.add_chunks(worker.id, [PiecesItem(job_id, 1, 1, [b"1", b"2", b"3"])])
    await node.registry.complete(worker.id, [job_id], [1], None, None)
    board.add_chunks(worker.id, [PiecesItem(job_id, 1, 4, [], is_last=True)])

    async def read(last_id: str) -> bytes:
        return (await api("GET", path, **{"Last-Event-ID": last_id})).raw

    position = "p1.1"
    for incarnation in (7, 2**62):
        node.raft.state.first_id_after_restore = incarnation
        raw = await read(position)
        assert told(raw) == [GAP, "END"]
        assert told(await read(re.findall("id: (.*)", raw.decode())[0])) == ["END"]
        position = re.findall("id: (.*)", (await read("")).decode())[0]
        assert told(await read(position)) == [2, 3, "END"]
    node.raft.state.first_id_after_restore = 0
