"""Tests submissions that a follower merges, on real nodes with TLS, API keys and encryption."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from acceptor_rig import RawClient, post

from cluster.api.fast_connections.fast_connection import FastConnections
from cluster.api.fast_connections.merging import busy_signal, follower, leader
from cluster.machine import views
from cluster.node import Node
from cluster.services.access.decryption import decrypt_payload
from cluster.startup import consensus_settings
from quorate import Client
from quorate.wire.cluster import SPREAD_HEADER
from quorate.wire.parsing.encoded_attributes import with_traceparent
from tests.cells.cell_rig import ADMIN, Cells, until

pytest.importorskip("cryptography", reason="TLS and encryption need the package cryptography")

Answer = tuple[int, dict[str, str], Any]
JOB = b'{"name":"t"}'
_numbers = count()


def submission(job: bytes = JOB, api_key: str = ADMIN, key: str = "", *more: str) -> bytes:
    headers = f"Authorization: Bearer {api_key}", f"Idempotency-Key: {key or next(_numbers)}"
    return post(b"[%b]" % job, *headers, *more, path="/v1/jobs/batch", host="127.0.0.1")


def statuses(answers: Sequence[Answer]) -> list[int]:
    return sorted(status for status, _, _ in answers)


class Pair:
    """A leader and a second member, whose frames the test can hold back."""

    leader: Node
    member: Node

    def __init__(self, cells: Cells, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cells = cells
        self.trusted = ssl.create_default_context(cafile=cells.folder / "http_tls_ca")
        self.may_send, self._queued = asyncio.Event(), 0
        self.may_send.set()
        add, next_frame = follower._Link.add, follower._Link._next_frame

        def counted(*arguments: Any) -> None:
            self._queued += 1
            add(*arguments)

        async def held(link: Any) -> Any:
            while (frame := await next_frame(link)) and not self.may_send.is_set():
                link.unsent.appendleft(frame)
                await self.may_send.wait()
            return frame

        monkeypatch.setattr(follower._Link, "add", counted)
        monkeypatch.setattr(follower._Link, "_next_frame", held)

    async def join(self, cell: str = "home", *, is_learner: bool = True, **more: Any) -> None:
        self.leader = self.cells.nodes[cell]
        peers = (self.leader.settings.listen,)
        settings = self.cells.settings(f"member-{next(_numbers)}", peers=peers, join=True, **more)
        self.member = await self.cells.start(settings)
        await self.leader.raft.add_member(self.member.raft.node_id, 30_000, is_learner=is_learner)
        if not is_learner:  # The member gets its vote in a later entry, once it has caught up.
            members = self.leader.raft.consensus._require_running().member_tracker
            await until(
                lambda: (
                    self.member.raft.node_id in members.voters
                    and self.leader.raft.applied_index >= members.index
                )
            )
        await self.caught_up()

    async def caught_up(self) -> None:
        index = self.leader.raft.applied_index
        await until(lambda: self.member.raft.applied_index >= index)

    async def ask(self, node: Node, request: bytes) -> Answer:
        host, port = node.settings.http.split(":")
        client = RawClient(*await asyncio.open_connection(host, int(port), ssl=self.trusted))
        try:
            client.send(request)
            return await client.answer()
        finally:
            client.close()

    async def hold(self, requests: Sequence[bytes]) -> asyncio.Future[list[Answer]]:
        """Lets the member check these requests in order, and keep them until `may_send` is set."""
        await self.caught_up()
        self.may_send.clear()
        tasks = []
        for request in requests:
            before, task = self._queued, asyncio.create_task(self.ask(self.member, request))
            await until(lambda before=before, task=task: self._queued > before or task.done())
            tasks.append(task)
        return asyncio.gather(*tasks)

    async def together(self, requests: Sequence[bytes]) -> list[Answer]:
        answers = await self.hold(requests)
        self.may_send.set()
        return await answers

    async def job(self, answer: Answer, key: str = ADMIN) -> Any:
        return await self.cells.must("home", "GET", f"/v1/jobs/{answer[2]['ids'][0]}", key=key)

    @property
    def merged(self) -> int:
        return self.leader.serving._acceptor._receiver.merged_total

    @property
    def jobs(self) -> int:
        return len(self.leader.raft.state.tables.jobs)


@pytest.fixture
async def alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    async with AsyncExitStack() as stack:
        cells = Cells(tmp_path, stack, has_tls=True, election_min_ms=5_000, election_max_ms=6_000)
        home = await cells.cluster("home")
        yield Pair(cells, monkeypatch)
        await until(lambda: not home.serving._acceptor.busy.merged_waiting)


@pytest.fixture
async def pair(alone: Pair) -> Pair:
    await alone.join()
    return alone


TRACE = b'"traceparent":"00-%b-%b-01"' % (b"a" * 32, b"b" * 16)
VALID = [
    JOB,
    b'{"name":"t","payload":null}',
    b'{"name":"t","payload":{"a":"\xc3\xa4"},%b}' % TRACE,
    b'{"name":"t","metadata":{"a":"b"},"description":"text"}',
    *[b'{"name":"u","queue":"mail","priority":"high","tags":["a"],"max_retries":1}'] * 2,
    *[b'{"name":"t","unique_key":"WAY","keys":{"customer":"%d"}}' % n for n in range(2)],
    *[b'{"name":"t","unique_key":"WAY2","on_conflict":"reject"}'] * 2,
    *[b'{"name":"t","delay_seconds":600}'] * 2,
    JOB + b"," + JOB,
]
UNUSUAL = [
    b'{"name":"t","locks":["WAY"]}',
    b'{"name":"t","depends_on":["99999"]}',
    b'{"name":"t","payload":"\xff"}',
    b'{"name":"t","priority":99}',
    b'{"name":"t","keys":{"customer":"\\u0000"}}',
    b'{"name":"t","payload":%b}' % (b"[" * 900 + b"]" * 900),
    b'{"name":"t"}],[{',
    b"",
]


async def test_text_in_a_merged_payload_refers_to_no_secret(pair: Pair) -> None:
    text = b'{"name":"t","payload":"secret://stripe"}'
    answers = await pair.together([submission(job) for job in (JOB, text, JOB)])
    job = views.job(pair.leader.raft.state, int(answers[1][2]["ids"][0]))
    assert decrypt_payload(pair.leader.parts, job.payload) == rb'"secret\u003a//stripe"'


async def test_each_request_has_the_outcome_of_a_direct_one(pair: Pair) -> None:
    keys = [ADMIN, await pair.cells.key(tenant="red")]
    cases = [(job, key) for job in [*VALID[:3], *UNUSUAL, *VALID[3:]] for key in keys]
    audit = await pair.cells.must("home", "GET", "/v1/audit")

    async def outcome(answer: Answer) -> object:
        status, headers, body = answer
        job = await pair.job(answer) if any(body.get("ids", ())) else {}
        fields = {name: value for name, value in job.items() if not name.endswith("_at")}
        fields |= dict.fromkeys(("id", "job_id", "unique_key", "locks", "next_run"))
        return status, {*headers}, body | {"ids": 0}, fields

    merged = await pair.together([submission(job.replace(b"WAY", b"a"), key) for job, key in cases])
    assert pair.merged == len(VALID) * len(keys)
    for (job, key), answer in zip(cases, merged, strict=True):
        request = submission(job.replace(b"WAY", b"b"), key, "", "X-Ordinary: yes")
        assert await outcome(answer) == await outcome(await pair.ask(pair.leader, request)), job
    assert await pair.cells.must("home", "GET", "/v1/audit") == audit


async def test_payloads_are_encrypted_and_keep_their_trace(pair: Pair) -> None:
    red = await pair.cells.key(tenant="red")
    await pair.cells.must("home", "PUT", "/v1/tenants/red/encryption", {})
    jobs = [b'{"name":"t","payload":"private %d",%b}' % (n, TRACE) for n in range(3)]
    for n, answer in enumerate(await pair.together([submission(job, red) for job in jobs])):
        job = await pair.job(answer, red)
        stored = pair.leader.raft.state.tables.jobs[int(job["id"])].payload
        traced = with_traceparent(b'"private %d"' % n, f"00-{'a' * 32}-{'b' * 16}-01")
        assert b"private" not in stored and job["payload"] == f"private {n}"
        assert decrypt_payload(pair.leader.parts, stored) == traced


async def test_each_request_has_its_own_idempotency_key(pair: Pair) -> None:
    red, blue = await pair.cells.key(tenant="red"), await pair.cells.key(tenant="blue")
    direct = await pair.ask(pair.leader, submission(JOB, red, "old"))
    changed = b'{"name":"t","payload":1}'
    cases = [(JOB, red, "old"), *[(JOB, red, "new")] * 2, (changed, red, "new"), (JOB, blue, "new")]
    old, new, repeated, mismatch, other = await pair.together([submission(*each) for each in cases])
    again = await pair.ask(pair.leader, submission(JOB, red, "new"))
    assert old[2] == direct[2] and new[2] == repeated[2] == again[2] != other[2]
    replayed = ["Idempotency-Replayed" in each[1] for each in (old, new, repeated, again)]
    assert replayed == [True, False, True, True]
    assert (mismatch[2]["code"], pair.jobs) == ("idempotency_mismatch", 3)


@pytest.mark.parametrize(
    ("method", "path", "change", "accepted", "code"),
    [
        ("DELETE", "/v1/keys/ID", None, 0, "unauthorized"),
        ("PATCH", "/v1/queues/red.default", {"jobs_max": 4}, 2, "queue_full"),
        ("PUT", "/v1/tenants/red", {"jobs": 4}, 2, "quota_exceeded"),
        ("PUT", "/v1/tenants/red", {"submissions_per_minute": 4}, 2, "quota_exceeded"),
        ("PUT", "/v1/tenants/red", {"bytes_per_minute": 4 * (len(JOB) + 2)}, 2, "quota_exceeded"),
    ],
)
async def test_a_change_after_the_followers_check_applies(
    pair: Pair, *, method: str, path: str, change: Any, accepted: int, code: str
) -> None:
    red = await pair.cells.key(tenant="red")
    assert statuses(await pair.together([submission(JOB, red) for _ in range(2)])) == [201] * 2
    held = await pair.hold([submission(JOB, key) for key in (red, ADMIN) * 3])
    await pair.cells.must("home", method, path.replace("ID", red.split("_")[1]), change)
    pair.may_send.set()
    answers = await held
    assert statuses(answers[1::2]) == [201] * 3
    refusals = [body["code"] for status, _, body in answers[::2] if status != 201]
    assert (refusals, pair.jobs) == ([code] * (3 - accepted), 5 + accepted)


@pytest.mark.parametrize("defaults", [{"max_retries": 9}, {"metadata": {"team": "a"}}])
async def test_the_leaders_task_defaults_apply(pair: Pair, defaults: dict[str, Any]) -> None:
    held = await pair.hold([submission(), submission(b'{"name":"t","metadata":{"team":"a"}}')])
    declared = {"queues": ["default"], "tasks": {"t": defaults}}
    await pair.cells.must("home", "POST", "/v1/tasks", declared)
    pair.may_send.set()
    for answer in await held:
        assert defaults.items() <= (await pair.job(answer)).items()


async def test_only_nodes_may_open_the_stream(pair: Pair) -> None:
    for key, status in ((await pair.cells.key(tenant="red"), 403), ("", 401), (ADMIN, 426)):
        answer = await pair.cells.call("home", "GET", "/v1/cluster/submissions", key=key)
        assert answer.status == status


async def test_jobs_of_another_cell_are_routed(alone: Pair) -> None:
    await alone.cells.add("c2")
    red, blue = await alone.cells.tenant("red", "c2"), await alone.cells.tenant("blue", "home")
    await alone.join("c2")
    answers = await alone.together([submission(JOB, key) for key in (red, blue) * 2])
    assert (statuses(answers), alone.merged, alone.jobs) == ([201] * 4, 2, 2)
    await alone.join("home")
    queues = (b"red.default", b"blue.default") * 2
    answers = await alone.together([submission(b'{"name":"t","queue":"%b"}' % q) for q in queues])
    assert (statuses(answers), alone.merged, alone.jobs) == ([201] * 4, 2, 4)


@pytest.mark.parametrize("stage", ["unsent", "in transit", "committed"])
async def test_a_change_of_leader_submits_each_job_once(
    alone: Pair, stage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alone.join(is_learner=False)
    requests, calls = [submission() for _ in range(3)], list[Any]()
    held = await alone.hold(requests)
    name = "_answer" if stage == "committed" else "_start"
    original = getattr(leader._Stream, name)
    monkeypatch.setattr(leader._Stream, name, lambda *given: calls.append(given))
    if stage != "unsent":
        alone.may_send.set()
        await until(lambda: calls)
    if stage == "in transit":
        monkeypatch.setattr(follower, "SUPERSEDED_SECONDS", 60)
        monkeypatch.setattr(follower, "LEADERLESS_SECONDS", 60)
    await alone.leader.raft.transfer(alone.member.raft.node_id, 30_000)
    await until(lambda: alone.member.raft.is_leader)
    if stage == "committed":
        assert [body["code"] for _, _, body in await held] == ["outcome_unknown"] * 3
    monkeypatch.setattr(leader._Stream, name, original)
    for given in calls:
        original(*given)
    assert stage == "committed" or statuses(await held) == [201] * 3
    alone.leader, alone.member = alone.member, alone.leader
    repeated = await alone.together(requests)
    assert all("Idempotency-Replayed" in headers for _, headers, _ in repeated)
    assert (alone.jobs, alone.merged) == (3, 3)


@pytest.fixture
def any_number_is_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(busy_signal, "START_WAITING", 0)
    monkeypatch.setattr(busy_signal, "KEEP_WAITING", 0)
    monkeypatch.setattr(busy_signal, "SILENT_MS", 60_000)


def set_load(node: Node, load: float) -> None:
    node.parts.vitals.loop.load = lambda: load
    signal = node.serving._acceptor.busy
    signal._samples_left = 0
    signal.sample()


async def test_a_member_of_another_release_forwards_and_is_not_offered(
    any_number_is_many: None, alone: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (consensus_settings, follower):
        monkeypatch.setattr(module, "merge_protocol", lambda: "newer")
    await alone.join()
    set_load(alone.leader, 1)
    assert (statuses(await alone.together([submission()])), alone.merged) == ([201], 0)
    assert SPREAD_HEADER not in (await alone.ask(alone.leader, submission()))[1]


async def test_the_signal_needs_both_load_and_many_submissions(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(busy_signal, "SILENT_MS", 60_000)
    monkeypatch.setattr(busy_signal, "KEEP_SAMPLES", 2)
    signal, is_on = busy_signal.BusySignal(pair.leader.parts, FastConnections()), []
    for load, waiting in ((1, 8), (0.5, 200), (1, 40), (0.2, 20), (0.2, 20), (1, 8), (1, 8)):
        set_load(pair.leader, load)
        signal.add_merged(waiting)
        signal.merged_waiting = 0
        signal.sample()
        is_on.append(pair.member.raft.own_url.encode() in signal.header)
    assert is_on == [False, False, True, True, True, True, False]


async def test_waiting_connections_start_the_signal(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("SILENT_MS", 60_000), ("START_WAITING", 4), ("KEEP_SAMPLES", 1_000)):
        monkeypatch.setattr(busy_signal, name, value)
    set_load(pair.leader, 1)
    batcher, calls = pair.leader.parts.submissions, list[Any]()
    with monkeypatch.context() as patched:
        patched.setattr(batcher, "submit_each", lambda *given: calls.append(given))
        answers = asyncio.gather(*(pair.ask(pair.leader, submission()) for _ in range(4)))
        await until(lambda: pair.leader.serving._acceptor.busy.header)
    for given in calls:
        batcher.submit_each(*given)
    assert {each[1][SPREAD_HEADER] for each in await answers} == {pair.member.raft.own_url}


@pytest.mark.real
async def test_connections_with_overlapping_handshakes_start_the_signal(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    acceptor = pair.leader.serving._acceptor
    limits = {"SILENT_MS": 60_000, "START_WAITING": len(acceptor._fast_connections) + 8}
    for name, value in limits.items():
        monkeypatch.setattr(busy_signal, name, value)
    sampled = asyncio.Event()
    monkeypatch.setattr(acceptor.busy, "sample", sampled.set)
    host, port = pair.leader.settings.http.split(":")
    async with AsyncExitStack() as stack:
        writers = []
        for _ in range(limits["START_WAITING"]):
            writers.append((await asyncio.open_connection(host, int(port)))[1])
            stack.callback(writers[-1].close)
        # The node creates each protocol when its ClientHello arrives, so all are sent at once.
        await asyncio.gather(*(w.start_tls(pair.trusted, server_hostname=host) for w in writers))
        await until(sampled.is_set)


async def test_a_client_follows_the_signal(any_number_is_many: None, pair: Pair) -> None:
    urls = [pair.leader.raft.own_url, pair.member.raft.own_url]
    authority = str(pair.cells.folder / "http_tls_ca")
    async with Client(urls, key=ADMIN, tls_ca=authority) as client:

        async def merged_of_four(load: float, payload: str = "") -> int:
            set_load(pair.leader, load)
            before = pair.merged
            for _ in range(4):
                await client.submit("t", payload)
            return pair.merged - before

        assert [await merged_of_four(load) for load in (0, 1, 1, 0, 1)] == [0, 3, 4, 1, 3]
        assert await merged_of_four(1, "x" * 20_000) == 0
        await pair.member.stop()
        assert (await merged_of_four(1), pair.jobs) == (0, 28)
