"""Tests batch submissions: every format, and that an invalid job does not affect the others."""

import msgspec
import pytest
from api_fakes import serving

from cluster.api.jobs import batch_body
from cluster.machine.base.yielding_generators import run_to_end
from cluster.services.jobs.request_to_job_groups import group_jobs
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest

JOBS = [{"name": "t", "payload": i} for i in range(5)]
LINES = b"\n".join(msgspec.json.encode(job) for job in JOBS)

FORMATS = {
    "array": (msgspec.json.encode(JOBS), "application/json"),
    "object": (msgspec.json.encode({"jobs": JOBS}), "application/json; charset=utf-8"),
    "ndjson": (LINES + b"\n", "application/x-ndjson"),
    "ndjson with blank lines": (LINES.replace(b"\n", b"\r\n\n"), "application/x-ndjson"),
    "msgpack array": (msgspec.msgpack.encode(JOBS), "application/msgpack"),
    "msgpack object": (msgspec.msgpack.encode({"jobs": JOBS}), "application/msgpack"),
    "curl without a type": (msgspec.json.encode(JOBS), "application/x-www-form-urlencoded"),
}


@pytest.mark.parametrize("form", FORMATS)
async def test_every_format_creates_the_same_jobs(api, node, form):
    body, media = FORMATS[form]
    answer = await api("POST", "/v1/jobs/batch", body, type=media)
    assert (answer.status, answer.json) == (201, {"ids": ["1", "2", "3", "4", "5"], "errors": []})
    payloads = [job.payload for job in node.raft.state.tables.jobs.values()]
    assert payloads == [b"0", b"1", b"2", b"3", b"4"]


BAD = [
    {"name": "t"},
    {"name": "t", "colour": 1},
    {"name": "t", "payload": 2},
    {"name": "t", "run_at": "1970-01-01T01:00:00Z"},
    5,
    {"name": "t", "schedule": "* * * * *"},
    {"name": "u"},
]
BAD_POINTERS = {1: "/colour", 3: "/run_at", 4: "", 5: "/schedule"}


@pytest.mark.parametrize(
    ("body", "media", "prefix"),
    [
        (msgspec.json.encode(BAD), "application/json", ""),
        (msgspec.json.encode({"jobs": BAD}), "application/json", "/jobs"),
        (b"\n".join(map(msgspec.json.encode, BAD)), "application/x-ndjson", ""),
        (msgspec.msgpack.encode(BAD), "application/msgpack", ""),
    ],
)
async def test_bad_jobs_are_reported_and_good_ones_accepted(api, node, body, media, prefix):
    answer = await api("POST", "/v1/jobs/batch", body, type=media)
    assert answer.status == 207
    assert answer.json["ids"] == ["1", None, "2", None, None, None, "3"]
    errors = {e["index"]: (e["code"], e["pointer"]) for e in answer.json["errors"]}
    assert errors == {
        index: ("validation", f"{prefix}/{index}{pointer}")
        for index, pointer in BAD_POINTERS.items()
    }
    assert [job.spec_row.spec.name for job in node.raft.state.tables.jobs.values()] == [
        "t",
        "t",
        "u",
    ]


async def test_a_broken_line_hurts_no_other(api):
    body = b'{"name":"a"}\n{"name":\n{"name":"b"}'
    answer = await api("POST", "/v1/jobs/batch", body, type="application/x-ndjson")
    assert (answer.status, answer.json["ids"]) == (207, ["1", None, "2"])
    assert answer.json["errors"][0]["code"] == "invalid_json"


async def test_a_large_payload_is_refused_alone(tmp_path):
    async with serving(tmp_path, payload_max_bytes=10) as api:
        jobs = [{"name": "t", "payload": "x" * n} for n in (99, 3, 99, 3)]
        answer = await api("POST", "/v1/jobs/batch", jobs)
        assert (answer.status, answer.json["ids"]) == (207, [None, "1", None, "2"])
        error = answer.json["errors"][1]
        assert (error["index"], error["code"]) == (2, "payload_too_large")
        assert error["pointer"] == "/2/payload"


async def test_a_full_queue_refuses_its_own_jobs_only(tmp_path):
    async with serving(tmp_path, queue_jobs_max=2) as api:
        jobs = [{"name": "t", "queue": q} for q in ("a", "b", "a", "a", "b")]
        answer = await api("POST", "/v1/jobs/batch", jobs)
        assert (answer.status, answer.json["ids"]) == (207, [None, "1", None, None, "2"])
        assert {e["code"] for e in answer.json["errors"]} == {"queue_full"}
        full = await api("POST", "/v1/jobs/batch", [{"name": "t", "queue": "b"}])
        assert (full.status, full.code, full.headers["Retry-After"]) == (429, "queue_full", "1")


async def test_minimal_answers_name_first_and_last(api):
    answer = await api("POST", "/v1/jobs/batch", JOBS, Prefer="return=minimal")
    assert answer.status == 201
    assert answer.headers["Preference-Applied"] == "return=minimal"
    assert answer.json == {"first": "1", "last": "5", "count": 5, "errors": []}
    none = await api("POST", "/v1/jobs/batch", [5], Prefer="return=minimal")
    assert (none.status, none.json["count"], none.json["first"]) == (207, 0, None)


async def test_unique_keys_in_a_batch_are_answered_one_by_one(api):
    jobs = [
        {"name": "t", "unique_key": "a"},
        {"name": "t", "unique_key": "b"},
        {"name": "t", "unique_key": "a"},
        {"name": "t", "unique_key": "a", "on_conflict": "reject"},
        {"name": "t"},
    ]
    answer = await api("POST", "/v1/jobs/batch", jobs, Prefer="return=minimal")
    assert answer.status == 207
    assert answer.json["ids"] == ["1", "2", "1", None, "3"]
    error = answer.json["errors"][0]
    assert (error["code"], error["pointer"]) == ("conflict", "/3/unique_key")


async def test_an_empty_batch_does_nothing(api, node):
    answer = await api("POST", "/v1/jobs/batch", [])
    assert (answer.status, answer.json) == (201, {"ids": [], "errors": []})
    assert node.writes == 0


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b"", 400, "invalid_json"),
        (b"[", 400, "invalid_json"),
        (b"5", 422, "validation"),
        (b'{"jobs":[],"more":1}', 422, "validation"),
        (b'{"jbos":[]}', 422, "validation"),
        (b'["\xff"]', 400, "invalid_json"),
        # From Python 3.14 on, only the size of the stack limits the decoder's depth.
        (b'[{"name":"t","payload":' + b"[" * 1_000_000, 422, "validation"),
        (b"[" + b",".join([b'{"name":"t"}'] * 10_001) + b"]", 422, "validation"),
    ],
)
async def test_a_body_that_is_no_batch_is_refused_whole(api, node, body, status, code):
    answer = await api("POST", "/v1/jobs/batch", body)
    assert (answer.status, answer.code) == (status, code)
    assert node.writes == 0


async def test_commands_in_a_batch_keep_their_own_payload(api, node):
    jobs = [{"command": "a"}, {"command": "b"}, {"name": "t", "payload": 1}, {"command": ["c"]}]
    answer = await api("POST", "/v1/jobs/batch", jobs)
    assert answer.status == 201
    payloads = [job.payload for job in node.raft.state.tables.jobs.values()]
    assert payloads == [b'{"command":"a"}', b'{"command":"b"}', b"1", b'{"command":["c"]}']


@pytest.mark.real
def test_consecutive_jobs_with_equal_options_share_a_group(node):
    def requests(*fields):
        return [JobRequest(name="t", **f) for f in fields]

    like = requests({}, {}, {"queue": "q"}, {"queue": "q"}, {}, {"delay_seconds": 5.0})
    grouped = run_to_end(group_jobs(like, 1, node.settings))
    assert [len(group.payloads) for group in grouped.groups] == [2, 2, 1, 1]
    assert grouped.groups[3].run_at_ms == 5_001
    unlike = requests({"unique_key": "a"}, {"unique_key": "b"}, {})
    keyed = run_to_end(group_jobs(unlike, 1, node.settings))
    assert [group.unique_keys for group in keyed.groups] == [["a", "b"], None]


async def test_ten_thousand_jobs_fit(api, node):
    body = b"[" + b",".join(b'{"name":"t","payload":%d}' % i for i in range(10_000)) + b"]"
    answer = await api("POST", "/v1/jobs/batch", body)
    assert answer.status == 201
    assert answer.json["ids"] == [str(i) for i in range(1, 10_001)]
    assert node.raft.state.tables.jobs[10_000].payload == b"9999"


async def test_only_the_first_errors_of_a_batch_get_suggestions(api, monkeypatch):
    monkeypatch.setattr(batch_body, "EXPLAINED_MAX", 2)
    jobs = [{"name": "t", f"tag{n}": 1} for n in range(4)]
    errors = (await api("POST", "/v1/jobs/batch", jobs)).json["errors"]
    assert ["did you mean" in error["detail"] for error in errors] == [True, True, False, False]


@pytest.mark.parametrize("media", ["application/json", "application/x-ndjson"])
async def test_too_many_mistakes_are_refused_unexplained(api, monkeypatch, media):
    """An 8 MB body can hold a million errors, and explaining them would block the node."""
    monkeypatch.setattr(batch_body, "validation_problem", None)
    mistakes = [b'{"nam":1}'] * 10_001
    body = b"\n".join(mistakes) if "nd" in media else b"[" + b",".join(mistakes) + b"]"
    answer = await api("POST", "/v1/jobs/batch", body, type=media)
    assert (answer.status, answer.json["detail"]) == (422, "a batch takes at most 10000 jobs")


@pytest.mark.parametrize("packed", [False, True])
async def test_a_batch_of_far_too_many_jobs_is_refused_by_its_count(api, packed):
    """The jobs are not decoded, because that would block the event loop for seconds."""
    count = 1_000_000
    kind = "application/msgpack" if packed else "application/json"
    body = b"\xdd" + count.to_bytes(4, "big") + b"\x80" * count
    if not packed:
        body = b"[" + b",".join([b"{}"] * count) + b"]"
    answer = await api("POST", "/v1/jobs/batch", body, type=kind)
    assert (answer.status, answer.code) == (422, "validation")
    assert "at most 10000 jobs" in answer.json["detail"]


async def test_jobs_of_several_priorities_keep_their_places(api, node):
    wanted = [5, "high", 5, 9, "low", 5]
    jobs = [{"name": "t", "payload": n, "priority": p} for n, p in enumerate(wanted)]
    jobs += [{"name": "t", "priority": 11}, {"name": "t", "queue": "other", "priority": 2}]
    answer = await api("POST", "/v1/jobs/batch", msgspec.json.encode(jobs))
    assert answer.json["ids"] == ["1", "2", "3", "4", "5", "6", None, "7"]
    rows = node.raft.state.tables.jobs.values()
    assert [row.spec_row.spec.priority for row in rows] == [5, 3, 5, 9, 8, 5, 2]
    assert [row.payload for row in rows][:6] == [b"%d" % n for n in range(6)]


def test_jobs_that_differ_only_in_priority_share_a_group():
    def grouped(*jobs):
        requests = [msgspec.convert({"name": "t", **job}, JobRequest) for job in jobs]
        groups = run_to_end(group_jobs(requests, 1, Settings())).groups
        return [(len(g.payloads), bytes(getattr(g, "priorities", b""))) for g in groups]

    assert grouped({}, {"priority": 1}, {}, {"priority": 1}) == [(4, b"\5\1\5\1")]
    assert grouped({"priority": 1}, {"priority": 1}) == [(2, b"")]
    assert grouped({}, {"priority": 1}, {"queue": "q"}) == [(2, b"\5\1"), (1, b"")]
    keys = [{"unique_key": "a"}, {"unique_key": "b", "priority": 1}]
    assert grouped(*keys) == [(1, b""), (1, b"")]


@pytest.mark.parametrize("first", ["c0", "c|0"])
async def test_keys_are_refused_one_by_one(api, node, first):
    """Similar jobs are validated together, so the first job must not decide for the others."""
    values = [first, " c1", "c2 ", "c 3", "c\n4", "", "c| 6", "c7"]
    jobs = [{"name": "mail", "keys": {"customer": value}} for value in values]
    jobs += [{"name": "mail"}, {"name": "mail", "keys": {"customer": "c9", "region": "\t"}}]
    answer = await api("POST", "/v1/jobs/batch", msgspec.json.encode(jobs))
    assert [each["index"] for each in answer.json["errors"]] == [1, 2, 4, 5, 9]
    keys = node.raft.state.tables.job_keys
    taken = [values[place] for place in (0, 3, 6, 7)]
    assert [key.value for job_id in sorted(keys.jobs) for key in keys.of(job_id)] == taken


async def test_jobs_with_equal_keys_keep_their_own_costs_and_resources(api, node):
    plain = {"name": "mail", "keys": {"customer": "c1"}}
    for other in ({}, {"costs": {"customer": 7}}, {"resources": {"gpu": 1}}, {"keys": None}):
        jobs = [plain, plain | other, plain]
        answer = await api("POST", "/v1/jobs/batch", msgspec.json.encode(jobs))
        first, second, third = (
            node.raft.state.tables.job_keys.jobs.get(int(job_id)) for job_id in answer.json["ids"]
        )
        assert first is third is not None
        assert (second is first) == (other == {}), other
        if second is not None:
            cost = other.get("costs", {}).get("customer", 1)
            assert [key.cost for key in second.keys.keys] == [cost]
            assert (second.wants is not None) == ("resources" in other)
