"""Tests that clients cannot tell a fast connection from the ordinary (aiohttp) server."""

import asyncio

import msgspec
import pytest
from acceptor_rig import JOB, Served, post
from api_fakes import until

from cluster.api.fast_connections import fast_connection
from cluster.api.http.minimal_http import parse_submission_head
from cluster.consensus import ProposalOutcome

GET = b"GET /v1/queues HTTP/1.1\r\nHost: here\r\n\r\n"
NOTED = b'{"name":"t","description":"why","metadata":{"order":"42"}}'


@pytest.mark.parametrize("job", [JOB, NOTED])
async def test_a_plain_submission_is_answered_as_the_ordinary_server_does(
    served: Served, job: bytes
) -> None:
    fast, ordinary = await served.connect(), await served.connect()
    fast.send(post(job))
    ordinary.send(post(job, "X-Nobody-Knows: this"))
    mine, theirs = await fast.answer(), await ordinary.answer()
    assert served.acceptor.submitted_total == 1
    assert mine[0] == theirs[0] == 201
    assert mine[1].keys() == theirs[1].keys()
    assert mine[1]["Location"] == "/v1/jobs/1" and theirs[1]["Location"] == "/v1/jobs/2"
    same = ("Content-Type", "Content-Length", "Server", "X-Quorate-Leader")
    assert [mine[1][name] for name in same] == [theirs[1][name] for name in same]
    ids = {"id": "1", "job_id": "1", "public_id": mine[2]["public_id"]}
    assert mine[2] == {**theirs[2], **ids}
    assert (mine[2]["metadata"] is None) == (job is JOB)


BATCHES = {
    "one job": (b"[%b]" % JOB, ()),
    "some": (b"[%b, %b]" % (JOB, JOB), ()),
    "some that differ": (b'[%b,{"name":"u","priority":2}]' % JOB, ()),
    "some with notes": (b"[%b, %b, %b]" % (JOB, NOTED, JOB), ()),
    "notes and a key": (b"[%b]" % NOTED, ("Idempotency-Key: %s",)),
    "with a key": (b"[%b]" % JOB, ("Idempotency-Key: %s",)),
    "minimal": (b"[%b]" % JOB, ("Idempotency-Key: %s", "Prefer: return=minimal")),
}


@pytest.mark.parametrize("case", BATCHES)
async def test_small_batches_are_answered_as_by_the_ordinary_server(
    served: Served, case: str
) -> None:
    body, more = BATCHES[case]
    answers = []
    for number, odd in enumerate(((), ("X-Nobody-Knows: this",))):
        client = await served.connect()
        said = [line % f"k{number}" if "%s" in line else line for line in more]
        client.send(post(body, *said, *odd, path="/v1/jobs/batch"))
        answers.append(await client.answer())
    assert served.acceptor.submitted_total == 1
    (mine, my_headers, my_body), (theirs, their_headers, their_body) = answers
    assert mine == theirs == 201
    assert my_headers.keys() == their_headers.keys()
    assert my_body.keys() == their_body.keys() and my_body["errors"] == their_body["errors"] == []


@pytest.mark.parametrize(("names", "is_fast"), [(1, True), (1_000, False)])
async def test_a_large_batch_takes_the_fast_path_only_if_it_is_homogeneous(
    served: Served, names: int, is_fast: bool
) -> None:
    jobs = [{"name": f"t{n % names}", "payload": "x" * 100} for n in range(1_000)]
    client = await served.connect()
    client.send(post(msgspec.json.encode(jobs), path="/v1/jobs/batch"))
    status, _, answer = await client.answer()
    assert (status, answer["ids"]) == (201, [str(n) for n in range(1, 1_001)])
    assert served.acceptor.submitted_total == is_fast


async def test_a_repeated_batch_is_the_same_whoever_answers(served: Served) -> None:
    ids = []
    for odd in ((), ("X-Nobody-Knows: this",), ()):
        client = await served.connect()
        request = post(b"[%b]" % JOB, "Idempotency-Key: k", *odd, path="/v1/jobs/batch")
        client.send(request)
        status, headers, answer = await client.answer()
        assert (status, headers.get("Idempotency-Replayed")) == (201, "true" if ids else None)
        ids += answer["ids"]
    assert ids == ["1"] * 3
    client = await served.connect()
    client.send(post(b"[%b,%b]" % (JOB, JOB), "Idempotency-Key: k", path="/v1/jobs/batch"))
    status, _, problem = await client.answer()
    assert (status, problem["code"], problem["instance"]) == (
        422,
        "idempotency_mismatch",
        "/v1/jobs/batch",
    )


async def test_a_fast_connection_serves_several_requests(served: Served) -> None:
    client = await served.connect()
    for number in range(1, 4):
        client.send(post(JOB, "Content-Type: application/json"))
        assert (await client.answer())[2]["id"] == str(number)
    assert served.acceptor.submitted_total == 3


async def test_requests_may_come_in_pieces_and_many_at_once(served: Served) -> None:
    client = await served.connect()
    request = post(JOB)
    head = request.index(JOB)
    client.send(request[:head])
    await until(lambda: served.acceptor._fast_connections)
    for position in range(head, len(request)):
        client.send(request[position : position + 1])
        await asyncio.sleep(0)
    assert (await client.answer())[2]["id"] == "1"
    client.send(post() * 20)
    assert [(await client.answer())[2]["id"] for _ in range(20)] == [str(i) for i in range(2, 22)]
    assert served.acceptor.submitted_total == 21


async def test_concurrent_submissions_share_a_command(served: Served) -> None:
    served.node.log.held = True
    clients = [await served.connect() for _ in range(10)]
    for client in clients:
        client.send(post())
    await until(lambda: served.acceptor.submitted_total == 10)
    for _ in range(10):
        await asyncio.sleep(0)
    while served.node.log.pending:
        served.node.log.release()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        served.node.log.held = True
    ids = {(await client.answer())[2]["id"] for client in clients}
    assert ids == {str(number) for number in range(1, 11)}
    assert served.node.proposer.commands_total < 10


ELSEWHERE = {
    "another path": (post(JOB, path="/v1/nothing"), 404),
    "another method": (b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n", 200),
    "a query": (post(JOB, path="/v1/jobs?dry=1"), 422),
    "a key with a space": (post(JOB, "Idempotency-Key: k 1"), 201),
    "a page of elsewhere": (post(JOB, "Origin: http://evil.example"), 403),
    "a packed body": (post(JOB, "Content-Encoding: br"), 415),
    "pieces": (
        b"POST /v1/jobs HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n"
        b"%x\r\n%b\r\n0\r\n\r\n" % (len(JOB), JOB),
        201,
    ),
    "MessagePack": (
        post(msgspec.msgpack.encode({"name": "t"}), "Content-Type: application/msgpack"),
        201,
    ),
    "two lengths": (post(JOB, f"Content-Length: {len(JOB)}"), 400),
    "a length and pieces": (post(JOB, "Transfer-Encoding: chunked"), 400),
    "no JSON": (post(b"{"), 400),
    "no UTF-8": (post(b'{"name":"t","payload":"\xff"}'), 400),
    "an unknown field": (post(b'{"name":"t","colour":1}'), 422),
    "a misread duration": (post(b'{"name":"t","run_at":"1970-01-01T01:00:00Z"}'), 422),
    "a schedule": (post(b'{"name":"t","schedule":"* * * * *"}'), 201),
    "an empty body": (post(b""), 400),
    "a batch with a bad job": (post(b'[{"name":"t"},{"name":1}]', path="/v1/jobs/batch"), 207),
    "a batch of none": (post(b"[]", path="/v1/jobs/batch"), 201),
    "a batch with requirements": (
        post(b'[{"name":"t","requires":{"zone":"a"}}]', path="/v1/jobs/batch"),
        201,
    ),
    "a batch with locks": (
        post(b'[{"name":"t","locks":["l"]}]', path="/v1/jobs/batch"),
        201,
    ),
    "no HTTP at all": (b"hello\r\n\r\n", 400),
}


@pytest.mark.parametrize("case", ELSEWHERE)
async def test_other_requests_are_handed_to_the_ordinary_server(served: Served, case: str) -> None:
    request, status = ELSEWHERE[case]
    client = await served.connect()
    client.send(request)
    assert (await client.answer())[0] == status
    assert served.acceptor.submitted_total == 0


@pytest.mark.parametrize("after", [b"", b"{", b"x" * 300_000])
async def test_a_connection_becomes_fast_again_with_the_next_plain_submission(
    served: Served, after: bytes
) -> None:
    """Clients mix in other requests. Only a refusal by the fast path keeps them on aiohttp."""
    client = await served.connect()
    client.send(post(after) if after else GET)
    await client.answer()
    for _ in range(2):
        client.send(post())
        assert (await client.answer())[0] == 201
        client.send(GET)
        assert (await client.answer())[0] == 200
    assert served.acceptor.submitted_total == (0 if after == b"{" else 2)


async def test_a_connection_does_not_become_fast_in_the_middle_of_a_request(served: Served) -> None:
    """The bytes that look like a submission are the body of the previous request."""
    client = await served.connect()
    inner = post()
    client.send(GET + b"PUT /v1/jobs HTTP/1.1\r\nHost: here\r\n")
    assert (await client.answer())[0] == 200
    client.send(b"Content-Length: %d\r\n\r\n" % len(inner))
    client.send(inner)
    assert (await client.answer())[0] == 405
    assert served.acceptor.submitted_total == 0


async def test_pipelined_requests_are_answered_in_order_across_a_hand_over(served: Served) -> None:
    client = await served.connect()
    client.send(post() + post(b'{"name":1}') + post() + b"GET /livez HTTP/1.1\r\nHost: h\r\n\r\n")
    answers = [await client.answer() for _ in range(4)]
    assert [status for status, _, _ in answers] == [201, 422, 201, 200]
    assert answers[1][2]["errors"][0]["pointer"] == "/name"


async def test_an_unknown_outcome_gets_504(served: Served) -> None:
    served.node.log.fate = ProposalOutcome.UNKNOWN
    client = await served.connect()
    client.send(post())
    status, headers, problem = await client.answer()
    assert (status, problem["code"], problem["instance"]) == (504, "outcome_unknown", "/v1/jobs")
    assert headers["Content-Type"] == "application/problem+json" and headers["Retry-After"] == "1"


async def test_a_former_leader_hands_the_request_to_the_ordinary_server(served: Served) -> None:
    served.node.log.fate = ProposalOutcome.REFUSED
    client = await served.connect()
    client.send(post())
    await until(lambda: served.acceptor.submitted_total)
    served.node.follow(None)
    status, _, problem = await client.answer()
    assert (status, problem["code"]) == (503, "no_quorum")


@pytest.mark.real
@pytest.mark.usefixtures("no_pauses")
async def test_idle_and_stalled_connections_are_closed_but_busy_ones_are_not(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_connection, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(fast_connection, "KEEP_ALIVE_S", 0.05)
    monkeypatch.setattr(fast_connection, "SILENT_S", 0.02)
    served.node.log.held = True
    silent, halfway, busy = [await served.connect() for _ in range(3)]
    halfway.send(post()[:-3])
    busy.send(post())
    await until(lambda: served.node.log.pending)
    await silent.ended()
    await halfway.ended()
    served.node.log.release()
    assert (await busy.answer())[0] == 201
    await busy.ended()


async def test_requests_in_flight_are_answered_when_the_port_closes(served: Served) -> None:
    served.node.log.held = True
    busy, idle = await served.connect(), await served.connect()
    busy.send(post())
    await until(lambda: served.node.log.pending)
    closing = asyncio.create_task(served.acceptor.close(5.0))
    await idle.ended()
    served.node.log.release()
    assert (await busy.answer())[0] == 201
    await busy.ended()
    await closing
    with pytest.raises(OSError):
        await served.connect()


HOST = b"POST /v1/jobs HTTP/1.1\r\nHost: h\r\n"
BATCH_HOST = b"POST /v1/jobs/batch HTTP/1.1\r\nHost: h\r\n"


@pytest.mark.parametrize(
    ("head", "length"),
    [
        (HOST + b"Content-Length: 7", 7),
        (HOST + b"content-length:7\r\nUSER-AGENT: x/1 (y)\r\nAccept:", 7),
        (HOST + b"Content-Length: 7\r\nConnection: Keep-Alive", 7),
        (HOST + b"Content-Length: 7\r\nContent-Type: application/JSON; charset=utf-8", 7),
        (HOST, None),
        (HOST[:-2], None),
        (b"POST /v1/jobs HTTP/1.1\r\nContent-Length: 7", None),
        (HOST + b"Content-Length: 7\r\nContent-Length: 7", None),
        (HOST + b"Content-Length: +7", None),
        (HOST + b"Content-Length: 7 7", None),
        (HOST + b"Content-Length: 0x7", None),
        (HOST + b"Content-Length : 7", None),
        (HOST + b"Content-Length: 7\r\n folded", None),
        (HOST + b"Content-Length: 7\nX: y", None),
        (HOST + b"Content-Length: 7\r\nAccept: a\rb", None),
        (HOST + b"Content-Length: 7\r\nAccept: a\x00b", None),
        (HOST + b"Content-Length: 7\r\nConnection: close", None),
        (HOST + b"Content-Length: 7\r\nTransfer-Encoding: chunked", None),
        (HOST + b"Content-Length: 7\r\nExpect: 100-continue", None),
        (HOST + b"Content-Length: 7\r\nX-Forwarded-By: n1", None),
        (HOST + b"Content-Length: 7\r\nPrefer: return=minimal", 7),
        (HOST + b"Content-Length: 7\r\nPrefer: wait", None),
        (HOST + b"Content-Length: 7\r\nidempotency-key: order:7", 7),
        (HOST + b"Content-Length: 7\r\nsentry-trace: 1f-2e\r\nbaggage: sentry-release=1", 7),
        (b"POST /v1/jobs/1 HTTP/1.1\r\nHost: h\r\nContent-Length: 7", None),
        (BATCH_HOST + b"Content-Length: 7", 7),
        (BATCH_HOST + b"Content-Length: 7\r\nIdempotency-Key: k-1", 7),
        (BATCH_HOST + b"Idempotency-Key: k-1\r\nContent-Length: 7\r\nIdempotency-Key: k-1", None),
        (BATCH_HOST + b"Content-Length: 7\r\nIdempotency-Key: k\xe9", None),
        (BATCH_HOST + b"Content-Length: 7\r\nIdempotency-Key: k\nX: y", None),
        (BATCH_HOST + b"Content-Length: 7\r\nIdempotency-Key: k\r\nX-Quorate-Key-TTL: .5", None),
        (b"POST /v1/jobs HTTP/1.0\r\nHost: h\r\nContent-Length: 7", None),
    ],
)
def test_only_unambiguous_request_heads_take_the_fast_path(head: bytes, length: int | None) -> None:
    plain = parse_submission_head(head)
    assert (plain.length if plain else None) == length


def test_the_fast_parser_extracts_a_bearer_token() -> None:
    head = HOST + b"Content-Length: 7\r\nAuthorization: "
    plain = parse_submission_head(head + b"Bearer qrt_1f_2e")
    assert plain is not None and (plain.length, plain.credential) == (7, "qrt_1f_2e")
    assert parse_submission_head(head + b"Basic YTpi") is None


async def test_a_health_check_of_nginx_keeps_the_connection_fast(served: Served) -> None:
    client = await served.connect()
    client.send(b"HEAD /livez HTTP/1.1\r\nHost: quorate\r\n\r\n")
    assert await client.head() == (200, {})
    client.send(b"HEAD /readyz HTTP/1.1\r\nHost: quorate\r\nQuorate-Probe: proxy\r\n\r\n")
    assert await client.head() == (200, {})
    client.send(post())
    assert (await client.answer())[0] == 201
    assert served.acceptor.submitted_total == 1
