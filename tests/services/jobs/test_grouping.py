"""Tests that the fast paths for homogeneous batches agree with handling each job separately."""

import json
import random
from collections.abc import Mapping
from typing import Any

import pytest

from cluster.api.jobs.batch_body import decode_batch
from cluster.api.jobs.batch_responses import accepted_response
from cluster.machine.base.command_results import Submitted
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.stored.jobs.rows import KeySet
from cluster.services.access.principals import ANYBODY, PRINCIPAL
from cluster.services.base.decoding import BodyDecoder
from cluster.services.base.errors import ProblemError
from cluster.services.jobs import batches, request_to_job_groups
from cluster.services.jobs.batches import GroupedBatch
from cluster.services.jobs.description_and_metadata import KeysAndNotes, encode_notes, notes_of
from cluster.services.jobs.keys_and_worker_requirements import job_keys_of, keys_of
from cluster.settings import Settings
from quorate.wire.jobs import JobRequest

NOW_MS = 1_700_000_000_000
PAYLOADS = ("{}", '{"n": 1}', "7", '"two words"', "null", "[1,\n2]", '"%s"' % ("x" * 5_000))
FIELDS: dict[str, list[Any]] = {
    "name": ["mail", "mail", "report", " "],
    "queue": ["default", "slow", "\t"],
    "priority": [5, 1],
    "tags": [["a"]],
    "unique_key": ["u1"],
    "keys": [{"customer": "c1"}, {}, {"region": "eu"}, {"customer": "c1 "}],
    "costs": [{"customer": 2}],
    "requires": [{"zone": "eu"}, {"zone": "us"}, {}],
    "avoids": [{"zone": "eu"}],
    "description": ["why"],
    "metadata": [{"order": "1"}, {}, {"a:b": "1"}],
    "delay_seconds": [5],
}


def body(rng: random.Random) -> bytes:
    """Returns a batch in which all or most jobs differ only in their payloads."""
    chosen = rng.sample([*FIELDS], rng.randint(0, 3))
    common = {"name": "mail"} | {name: rng.choice(FIELDS[name]) for name in chosen}
    odd = rng.sample(range(12), rng.choice([0, 0, 0, 1, 3]))
    jobs = []
    for place in range(12):
        name = rng.choice([*FIELDS])
        job = common | ({name: rng.choice(FIELDS[name])} if place in odd else {})
        text, payload = json.dumps(job), rng.choice(PAYLOADS[: rng.choice([4, 7])])
        has_payload = rng.random() < 0.98
        jobs.append(f'{text[:-1]}, "payload": {payload}}}' if has_payload else text)
    return f"[{','.join(jobs)}]".encode()


SETTINGS = Settings(payload_max_bytes=4_000)


def grouped(raw: bytes, now_ms: int = NOW_MS) -> GroupedBatch:
    items, _ = run_to_end(decode_batch(raw, "application/json", len(raw)))
    return run_to_end(request_to_job_groups.group_jobs(items, now_ms, SETTINGS))


def told(found: GroupedBatch) -> tuple[Any, ...]:
    errors = {at: (e.code, e.detail, e.pointer) for at, e in found.errors.items()}
    return found.groups, [*found.accepted], errors, found.keys


def test_the_homogeneous_fast_path_agrees_with_the_plain_path(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bodies = [body(random.Random(seed)) for seed in range(400)]
    together = [told(grouped(raw)) for raw in bodies]
    assert sum(len(groups) == 1 for groups, *_ in together) > 100
    monkeypatch.setattr(batches, "take_payloads", lambda requests, bytes_max: None)
    assert together == [told(grouped(raw)) for raw in bodies]


def test_a_like_batch_equals_the_same_jobs_listed_separately() -> None:
    """A `like` batch sends the common fields once, followed by the payload of each job."""
    sent = 0
    for seed in range(600):
        rng = random.Random(seed)
        common = {
            name: rng.choice(FIELDS[name]) for name in rng.sample([*FIELDS], rng.randint(0, 4))
        }
        texts = rng.choices(PAYLOADS[: rng.choice([4, 7])], k=rng.randint(1, 9))
        head = json.dumps({"name": "mail"} | common)
        apart = ",".join(f'{head[:-1]}, "payload": {text}}}' for text in texts)
        together = f'{{"like":{head},"payloads":[{",".join(texts)}]}}'.encode()
        try:
            found = grouped(together)
        except ProblemError as refusal:  # the common fields are invalid
            assert refusal.code == "validation"
            assert grouped(f"[{apart}]".encode()).errors
            continue
        sent += 1
        wanted = grouped(f"[{apart}]".encode())
        assert told(found)[:3] == told(wanted)[:3]
        assert [beside(found, at) for at in found.accepted] == [
            beside(wanted, at) for at in wanted.accepted
        ]
    assert sent > 400


def beside(found: GroupedBatch, at: int) -> tuple[KeySet | None, bytes]:
    """Returns a job's limit keys and notes, whichever representation `found` uses for them."""
    said = found.keys.get(at)
    keys, notes = (said.keys, said.notes) if isinstance(said, KeysAndNotes) else (said, b"")
    return KeySet(job_keys_of(keys, {})) if isinstance(keys, Mapping) else keys, notes


def test_keys_and_notes_of_a_job_are_the_same_alone_and_in_a_batch() -> None:
    for seed in range(400):
        raw = body(random.Random(seed))
        together = grouped(raw)
        for at, job in enumerate(json.loads(raw)):
            alone = grouped(json.dumps([job]).encode())
            assert (at in together.errors) == (0 in alone.errors)
            if at not in together.errors:
                assert beside(together, at) == beside(alone, 0)
                request = BodyDecoder(JobRequest, optional=False).decode(
                    json.dumps(job).encode(), None
                )
                assert beside(together, at) == (keys_of(request), notes_of(request))


@pytest.mark.parametrize("noted", [0, 4_999])
def test_a_long_batch_keeps_keys_and_notes_that_only_one_part_has(noted: int) -> None:
    """The parts of a long body are decoded to different types."""
    jobs = [{"name": "mail", "payload": "x" * 200, "keys": {"c": f"{n}"}} for n in range(5_000)]
    jobs[noted]["metadata"] = {"order": "1"}
    keys = KeySet(job_keys_of({"c": f"{noted}"}, {}))
    found = grouped(json.dumps(jobs).encode())
    assert beside(found, noted) == (keys, encode_notes(None, {"order": "1"}))


@pytest.mark.parametrize("count", [1, 12])
@pytest.mark.parametrize("keys", [None, {}, {"customer": "c1"}])
def test_notes_are_kept_with_or_without_limit_keys(keys: dict[str, str] | None, count: int) -> None:
    job = {"name": "mail", "keys": keys, "description": "why", "metadata": {"order": "1"}}
    apart, alike = [job | {"payload": 1}] * count, {"like": job, "payloads": [1] * count}
    for sent in (apart, alike):
        found = grouped(json.dumps(sent, separators=(",", ":")).encode())
        notes = [beside(found, at)[1] for at in found.accepted]
        assert notes == [encode_notes("why", {"order": "1"})] * count


@pytest.mark.parametrize("first", [1, 990, 1_000, 65_999, 999_999, 123_456_789])
@pytest.mark.parametrize("count", [1, 2, 11, 1_000, 2_500])
def test_an_answer_names_every_job(first: int, count: int) -> None:
    _, body = accepted_response(Submitted(first, count), minimal=False)
    ids = [str(job_id) for job_id in range(first, first + count)]
    assert json.loads(body) == {"ids": ids, "errors": []}


def test_cached_options_are_not_shared_between_tenants() -> None:
    raw = b'[{"name": "mail", "payload": 1}]'
    queues = [grouped(raw).groups[0].spec.queue for _ in range(2)]
    before = PRINCIPAL.set(ANYBODY._replace(tenant="red", prefix="red."))
    try:
        queues += [grouped(raw).groups[0].spec.queue for _ in range(2)]
    finally:
        PRINCIPAL.reset(before)
    queues.append(grouped(raw).groups[0].spec.queue)
    assert queues == ["default", "default", "red.default", "red.default", "default"]


def test_jobs_with_cached_options_keep_their_own_payloads_and_times() -> None:
    first, second = (grouped(b'[{"name": "mail", "payload": %d}]' % n).groups for n in (1, 2))
    assert [first[0].payloads, second[0].payloads] == [[b"1"], [b"2"]]
    later = b'[{"name": "mail", "payload": 1, "delay_seconds": 5}]'
    due = [grouped(later, NOW_MS + passed).groups[0].run_at_ms for passed in (0, 100)]
    assert due == [NOW_MS + 5_000, NOW_MS + 5_100]
    moment = b'[{"name": "mail", "payload": 1, "run_at": "2023-11-14T22:13:20Z"}]'  # NOW_MS
    assert grouped(moment).groups[0].run_at_ms == 0
    assert grouped(moment, NOW_MS + 60_000).groups[0].run_at_ms == 0
    assert grouped(moment, NOW_MS - 60_000).groups[0].run_at_ms == NOW_MS
