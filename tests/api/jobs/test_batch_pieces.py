"""Tests that decoding a long batch in chunks gives the same result as decoding it at once."""

import json
import random

import msgspec
import pytest

from cluster.api.http import incremental_json_decoding
from cluster.api.jobs import batch_body
from cluster.api.jobs.batch_body import decode_batch
from cluster.machine.base.yielding_generators import run_to_end
from cluster.services.base.errors import ProblemError
from quorate.wire.jobs import JobRequest

JSON, LINES = "application/json", "application/x-ndjson"
PIECE = 100
JOB_BYTES_MAX = 600_000
TRAPS = [
    '},{"name":"x"}',
    [{"name": "t"}, {"name": "t"}],
    {"name": "[", "jobs": [{"name": '"'}]},
    "\\",
    '"},{"name":"',
    [[], {}, [[]]],
    "é😀",
    None,
]


@pytest.fixture
def _short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_body, "LONG_BYTES", PIECE)
    monkeypatch.setattr(batch_body, "CHUNK_BYTES", PIECE)
    monkeypatch.setattr(incremental_json_decoding, "CHUNK_BYTES", PIECE)


def _given(job: object) -> dict[str, object]:
    values = {name: getattr(job, name) for name in JobRequest.__struct_fields__}
    return {name: value for name, value in values.items() if value is not msgspec.UNSET}


def read(body: bytes, kind: str = JSON) -> object:
    """Returns the decoded jobs and errors in comparable form, or the code that refused the body."""
    try:
        items, pointer = run_to_end(decode_batch(body, kind, JOB_BYTES_MAX))
    except ProblemError as problem:
        return problem.code
    told = [
        (each.code, each.detail, each.pointer)
        if isinstance(each, ProblemError)
        else msgspec.json.encode(_given(each))
        for each in items
    ]
    return told, pointer


def random_batch(rng: random.Random) -> list[object]:
    """Returns jobs with shuffled fields, payloads that look like the end of a job, and errors."""
    jobs: list[object] = []
    for _ in range(rng.randrange(1, 30)):
        fields = [("name", "t"), ("payload", rng.choice(TRAPS)), ("tags", ["a", "},{"])]
        rng.shuffle(fields) if rng.random() < 0.3 else None
        jobs.append(dict(fields))
        if rng.random() < 0.1:
            jobs.append(rng.choice([{"nmae": "t"}, 5, {"name": "t", "priority": 11}, []]))
    return jobs


@pytest.mark.parametrize("seed", range(40))
def test_chunked_and_whole_decoding_agree(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    jobs = random_batch(rng)
    indent = rng.choice([None, None, 1])
    text = json.dumps(jobs, indent=indent, ensure_ascii=rng.random() < 0.5)
    lines = "\n".join(json.dumps(job) for job in jobs)
    bodies = [(text, JSON), (f' {{ "jobs" : {text} }} \n', JSON), (lines, LINES)]
    for broken in (text[: rng.randrange(1, len(text))], text + "]", text[:-1] + ",]"):
        bodies.append((broken, JSON))
    whole = [read(body.encode(), kind) for body, kind in bodies]
    monkeypatch.setattr(batch_body, "LONG_BYTES", PIECE)
    monkeypatch.setattr(batch_body, "CHUNK_BYTES", PIECE)
    monkeypatch.setattr(incremental_json_decoding, "CHUNK_BYTES", PIECE)
    assert [read(body.encode(), kind) for body, kind in bodies] == whole


@pytest.mark.usefixtures("_short")
def test_a_syntax_error_in_a_long_body_reports_its_offset() -> None:
    body = b'[{"name":"t"},' * 1 + b'{"name":"t"},' * 50 + b'{"name":"t" "payload":1}]'
    with pytest.raises(ProblemError) as raised:
        run_to_end(decode_batch(body, JSON, JOB_BYTES_MAX))
    assert raised.value.detail == f"JSON is malformed: expected ',' or '}}' (byte {len(body) - 13})"


@pytest.mark.usefixtures("_short")
def test_too_many_are_refused_before_all_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_body, "BATCH_JOBS_MAX", 20)
    for job in ({"name": "t", "payload": 12345}, {"nmae": "t", "payload": 12345}):
        body = msgspec.json.encode([job] * 21)
        with pytest.raises(ProblemError, match="at most 20 jobs"):
            run_to_end(decode_batch(body, JSON, JOB_BYTES_MAX))


@pytest.mark.parametrize(
    ("before", "between", "after"), [("[", ",", "]"), ('{"jobs":[', ",", "]}"), ("", "\n", "")]
)
def test_an_oversized_job_is_refused_alone(before: str, between: str, after: str) -> None:
    large = json.dumps({"name": "t", "payload": "x" * JOB_BYTES_MAX})
    body = before + between.join(['{"name":"a"}', large, '{"name":"b"}']) + after
    items, _ = run_to_end(decode_batch(body.encode(), JSON, JOB_BYTES_MAX))
    assert [getattr(item, "code", "taken") for item in items] == [
        "taken",
        "payload_too_large",
        "taken",
    ]
