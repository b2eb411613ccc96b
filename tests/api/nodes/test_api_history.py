"""Tests that a node fetches missing history over HTTP, and reports the gap until it has."""

import asyncio
import sqlite3
import tracemalloc
import zlib
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from api_fakes import Api
from history_helpers import fetched, finish, knows
from msgspec import msgpack

from cluster.actors.history.cluster_reads import HistoryRead, read_history
from cluster.actors.history.gap_fetcher import PeerBusyError, PeerRequestError
from cluster.api.http.errors import HISTORY_HEADER
from cluster.api.nodes.peer_history_client import HISTORY_PATH, TRANSFER_PATH, PeerHistoryClient
from cluster.history import HistoryError
from cluster.history.transfer.gaps import LogCursor
from cluster.history.transfer.transfer_message import DIGEST_BYTES, TransferCodec
from cluster.machine.stored.durable.rows import Function, Record

STALE = "/v1/jobs?consistency=stale"


@pytest.fixture
async def source() -> AsyncIterator[PeerHistoryClient]:
    client = PeerHistoryClient()
    yield client
    await client.close()


async def test_a_node_that_skipped_entries_fetches_what_they_finished(
    pair: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    leader, follower = pair
    await finish(leader, 30)
    knows(follower, leader)
    before = await follower("GET", STALE)
    assert before.headers[HISTORY_HEADER] == "incomplete"
    assert before.json["items"] == []
    await fetched(follower, source)
    after = await follower("GET", STALE)
    assert HISTORY_HEADER not in after.headers
    assert after.json["items"] == (await leader.get(STALE))["items"] != []
    shown = await follower.get(HISTORY_PATH)
    assert (shown["complete"], shown["activity"], shown["lacks"]) == (True, "complete", [])
    assert shown["rows_fetched"] == 30
    assert shown["bytes_fetched"] > 30
    assert shown["pieces_refused"] == 0


def add_journal(api: Api, steps: int, *, is_written: bool = True) -> Function:
    """Gives job 1 a journal of results that hardly compress."""
    history = api.node.history
    values = [b'"%b"' % b64encode(Random(number).randbytes(250_000)) for number in range(steps)]
    records = tuple(Record(b"%d" % number, 0, value) for number, value in enumerate(values))
    function = Function(1, records, size=sum(record.size for record in records))
    job = Mock(id=1, **{"spec_row.spec.queue": "default"})
    history.step_journals.add([(job, function)], api.node.raft.state.now_ms)
    if is_written:
        with closing(sqlite3.connect(history.path)) as db, db:
            history.step_journals.write(db, [1])
        history.step_journals.on_committed()
    return function


async def has_only_the_job(node: Api, other: Api, source: PeerHistoryClient) -> None:
    """Makes the node a leader that has job 1 and a later gap, so it asks `other` for the steps."""
    knows(node, other)
    await fetched(node, source)
    await other.submit(delay_seconds=3_600)
    knows(node, other)
    node.node.lead()


@pytest.mark.parametrize("way", ["fetched", "read", "read before it is written"])
async def test_neither_node_holds_a_large_journal_in_memory(
    pair: tuple[Api, Api], source: PeerHistoryClient, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The simulated network has no flow control, so the sender pauses where a socket would be full.
    monkeypatch.setattr("aiohttp.http_writer.StreamWriter.drain", lambda _: asyncio.sleep(0.01))
    leader, follower = pair
    await finish(leader, 1)
    if way == "fetched":
        knows(follower, leader)
    else:
        await has_only_the_job(follower, leader, source)
    function = add_journal(leader, 64, is_written=way in ("fetched", "read"))
    path = "/v1/jobs/1/steps?after=63"
    expected = await leader.get(path)
    tracemalloc.start()
    try:
        if way == "fetched":
            await fetched(follower, source)
        shown = await follower.get(path)
        assert tracemalloc.get_traced_memory()[1] < function.size // 2
    finally:
        tracemalloc.stop()
    assert shown == expected
    assert len(shown["items"]) == 1
    stored = await follower.node.history.step_journals.find(1, range(64))
    assert stored == (function if way == "fetched" else None)


async def test_earlier_releases_can_decode_a_large_journal_from_a_peer(
    api: Api, source: PeerHistoryClient
) -> None:
    await finish(api, 1)
    function = add_journal(api, 20)
    piece = await source.fetch_message(api.url, LogCursor(1), api.node.raft.applied_index, 0)
    found = await source.read(api.url, msgpack.encode(HistoryRead("steps", 1)))
    *_, (in_piece,), _ = msgpack.decode(piece[DIGEST_BYTES:])
    for *_, compressed in (in_piece, msgpack.decode(found)["steps"]):
        assert msgpack.decode(zlib.decompress(compressed), type=Function) == function


@pytest.mark.parametrize("full", ["sender", "receiver"])
async def test_a_copy_of_a_journal_leaves_the_reserved_disk_space(
    pair: tuple[Api, Api], full: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sender, receiver = pair
    await finish(sender, 1)
    add_journal(sender, 20)
    budgets = (sender if full == "sender" else receiver).node.history.pruner.retention.budgets
    source = PeerHistoryClient(temporary_file=receiver.node.history.copies.file)
    request = msgpack.encode(HistoryRead("steps", 1))
    try:
        size = len(await source.read(sender.url, request))
        monkeypatch.setattr(budgets, "free_bytes", lambda: budgets.disk.reserve + size // 2)
        with pytest.raises(PeerRequestError, match="free space"):
            await source.read(sender.url, request)
    finally:
        await source.close()


@pytest.mark.parametrize("full", ["sender", "receiver"])
async def test_steps_that_cannot_be_copied_do_not_look_like_no_steps(
    pair: tuple[Api, Api], full: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The receiver has no gap. It asks only because it has dropped history for lack of space."""
    sender, receiver = pair
    await finish(sender, 1)
    source = PeerHistoryClient(temporary_file=receiver.node.history.copies.file)
    try:
        knows(receiver, sender)
        await fetched(receiver, source)
        await asyncio.sleep(0.1)  # The stopped fetcher closes its connections.
        add_journal(sender, 20)
        monkeypatch.setattr("cluster.actors.history.cluster_reads._may_lack_dropped", Mock())
        read = HistoryRead("steps", 1)
        assert (await read_history(receiver.node.parts, read)).steps
        budgets = (sender if full == "sender" else receiver).node.history.pruner.retention.budgets
        monkeypatch.setattr(budgets, "free_bytes", lambda: 0)
        with pytest.raises(HistoryError, match="free space"):
            await read_history(receiver.node.parts, read)
    finally:
        await source.close()


async def test_a_damaged_journal_from_a_peer_is_reported(
    pair: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    leader, follower = pair
    await finish(leader, 1)
    await has_only_the_job(follower, leader, source)
    add_journal(leader, 1)
    with closing(sqlite3.connect(leader.node.history.path)) as db, db:
        db.execute("UPDATE past_function SET said = substr(said, 1, 100)")
    assert (await follower("GET", "/v1/jobs/1/steps")).code == "history_unavailable"


async def test_encrypted_history_is_transferred_as_stored(
    pair: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    """Nodes fetch history through the same HTTP API as users, but must get it undecrypted."""
    leader, follower = pair
    assert (await leader("PUT", "/v1/tenants/default/encryption", {})).json["enabled"]
    await finish(leader, 3)  # few enough to be stored without compression
    knows(follower, leader)
    fetcher = await fetched(follower, source)
    assert fetcher.counts["pieces_refused"] == 0
    shown = (await follower.get(STALE))["items"]
    assert shown == (await leader.get(STALE))["items"]
    assert {item["payload"] for item in shown} == {0, 1, 2}


async def test_a_gap_closes_although_its_last_entries_finished_no_job(
    pair: tuple[Api, Api], source: PeerHistoryClient
) -> None:
    leader, follower = pair
    await finish(leader, 1)
    await leader.submit(delay_seconds=3_600)
    knows(follower, leader)
    await fetched(follower, source)


async def test_gaps_in_the_history_are_shown(pair: tuple[Api, Api]) -> None:
    leader, follower = pair
    index = await finish(leader, 1)
    knows(follower, leader)
    shown = await follower.get(HISTORY_PATH)
    assert shown["complete"] is False
    assert [(lack["first_index"], lack["last_index"]) for lack in shown["lacks"]] == [(1, index)]
    assert shown["lacks"][0]["until"].endswith("Z")
    shown = await leader.get(HISTORY_PATH)
    assert (shown["complete"], shown["complete_to"], shown["cluster_id"]) == (True, index, "c1")


async def test_a_404_for_a_job_that_may_be_in_a_gap_mentions_the_gap(
    pair: tuple[Api, Api],
) -> None:
    leader, follower = pair
    await finish(leader, 1)
    knows(follower, leader)
    answer = await follower("GET", "/v1/jobs/1?consistency=stale")
    assert (answer.status, answer.code) == (404, "unknown_job")
    assert answer.headers[HISTORY_HEADER] == "incomplete"
    assert "history is incomplete" in answer.json["detail"]
    answer = await follower("GET", "/v1/jobs/77?consistency=stale")
    assert (answer.status, HISTORY_HEADER in answer.headers) == (404, False)


async def test_other_routes_do_not_send_the_history_header(pair: tuple[Api, Api]) -> None:
    leader, follower = pair
    await finish(leader, 1)
    knows(follower, leader)
    for path, says in (("/v1/cluster", False), ("/v1/stats?consistency=stale", False)):
        answer = await follower("GET", path)
        assert (answer.status, HISTORY_HEADER in answer.headers) == (200, says)


async def test_a_piece_is_refused_by_a_node_that_lacks_it(
    api: Api, source: PeerHistoryClient
) -> None:
    answer = await api("GET", f"{TRANSFER_PATH}?index=5&last_index=9")
    assert (answer.status, answer.code) == (409, "history_lacking")
    with pytest.raises(PeerRequestError, match="409: this node's job history lacks log entry 5"):
        await source.fetch_message(api.url, LogCursor(5), 9, 0)
    for query in ("index=0&last_index=9", "last_index=9", "index=1&last_index=9&after_id=-1"):
        assert (await api("GET", f"{TRANSFER_PATH}?{query}")).status == 422


async def test_a_piece_is_sealed_for_its_cluster(api: Api, source: PeerHistoryClient) -> None:
    index = await finish(api, 3)
    piece = TransferCodec("c1", None).open(
        await source.fetch_message(api.url, LogCursor(1), index, 0)
    )
    assert (piece.rows, piece.start, piece.end) == (3, LogCursor(1), LogCursor(index + 1))


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (web.Response(status=404, text="no such page"), "404: no reason given"),
        (web.Response(text="{}"), "not a history status"),
        (web.Response(body=bytes(2 << 20)), "too large .2097152 bytes"),
    ],
)
async def test_invalid_peer_responses_raise_an_error(
    source: PeerHistoryClient, answer: web.Response, problem: str
) -> None:
    async def serve(request: web.Request) -> web.Response:
        return answer

    app = web.Application()
    app.router.add_get(HISTORY_PATH, serve)
    async with TestServer(app) as server:
        url = str(server.make_url("")).rstrip("/")
        with pytest.raises(PeerRequestError, match=problem):
            await source.held(url)
    with pytest.raises(PeerRequestError):
        await source.held(url)  # nobody listens there any more


async def test_a_503_from_a_peer_raises_peer_busy(source: PeerHistoryClient) -> None:
    async def serve(request: web.Request) -> web.Response:
        return web.Response(status=503, headers={"Retry-After": "1"}, text='{"detail": "busy"}')

    app = web.Application()
    app.router.add_get(TRANSFER_PATH, serve)
    async with TestServer(app) as server:
        with pytest.raises(PeerBusyError, match="503: busy"):
            await source.fetch_message(str(server.make_url("")).rstrip("/"), LogCursor(1), 2, 0)
