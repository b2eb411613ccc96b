"""Tests that packed keys behave like plain ones, in a fraction of the memory."""

import random
import tracemalloc
from itertools import chain

import pytest
from machine_replicas import dump

from cluster.insight.replay.anonymize_log import Pseudonymizer
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Result
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import keep_until_expiry
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import UNIQUE, JobSpec
from cluster.machine.stored.jobs.tables import keys as key_table
from cluster.machine.stored.jobs.tables.keys import PageEntry, UniqueRecord

DAY_MS = 86_400_000


def run(state: State, *commands: c.Command, after_ms: int = 0) -> list[Result]:
    return apply(state, c.Batch(1, state.now_ms + after_ms, [*commands], state.setbacks))[0]


def at_level(level: int) -> State:
    state = State()
    run(state, c.RaiseLevel(level), after_ms=1_000 * DAY_MS)
    return state


def finish(state: State, keys: list[str]) -> None:
    first = state.next_job_id
    group = c.JobGroup(JobSpec("t"), [b"{}"] * len(keys), unique_keys=keys, unique_ttl_ms=DAY_MS)
    run(state, c.SubmitJobs([group]), c.CancelJobs([*range(first, first + len(keys))]))


@pytest.mark.parametrize("hashes_collide", [False, True])
def test_packed_keys_give_the_results_of_plain_keys(
    hashes_collide: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_table, "PAGE_WEIGHT", 16)
    monkeypatch.setattr(key_table, "BUFFER_WEIGHT", 32)
    if hashes_collide:
        monkeypatch.setattr(key_table, "_hash", len)
    rng, most_pages = random.Random(hashes_collide), 0
    plain, packed, restored = at_level(LEVEL_12), at_level(LEVEL_13), at_level(LEVEL_13)
    for step in range(250):
        keys = [f"k{rng.randrange(500)}" for _ in range(rng.randint(1, 20))]
        ttl_ms, first = rng.choice((0, 5_000, 70_000, 1_000_000, DAY_MS)), plain.next_job_id
        group = c.JobGroup(
            JobSpec("t"), [b"{}"] * len(keys), 0, 0, 0, keys, rng.randrange(3), ttl_ms
        )
        commands: list[c.Command] = [
            c.SubmitJobs([group], f"r{rng.randrange(300)}", rng.randrange(2), ttl_ms),
            c.CancelJobs([*range(max(first - 10, 1), first + 10)]),
        ]
        if step % 60 == 59:
            commands = [c.SetTimeBack(plain.now_ms - 3_600_123, plain.setbacks)]
        after_ms = rng.choice((1, 700, 9_999, 69_500))
        results = [run(each, *commands, after_ms=after_ms) for each in (plain, packed, restored)]
        assert results[0] == results[1] == results[2]
        for prefix, table in packed.tables.key_tables.items():
            assert dict(table.items()) == plain.tables.key_tables[prefix].plain
        if not step % 10:
            invariants.check_invariants(packed)
            assert dump(restored) == dump(packed)
            restored = snapshot.load([dump(restored)])
        most_pages = max(most_pages, len(packed.tables.uniques.pages))
    assert most_pages > 10 and packed.setbacks == 4
    run(packed, after_ms=2 * DAY_MS)
    assert not any(t.packed_count or t.pages for t in packed.tables.key_tables.values())


def test_the_upgrade_packs_existing_keys() -> None:
    state = at_level(LEVEL_12)
    finish(state, [f"k{n}" for n in range(600)])
    before = dict(state.tables.uniques.plain)
    run(state, c.RaiseLevel(LEVEL_13))
    assert dict(state.tables.uniques.items()) == before and len(before) == 600
    assert not state.tables.uniques.plain and not state.timers.keys_waiting()
    run(state, after_ms=DAY_MS)
    assert not state.tables.uniques


def test_erased_keys_leave_no_text_in_a_page() -> None:
    state = at_level(LEVEL_13)
    finish(state, [f"{tenant}.{n}" for n in range(400) for tenant in ("red", "blue")])
    table, texts = state.tables.uniques, list[str]()
    [*table.erase(lambda key, _: key.startswith("red."))]
    for _, entry in chain.from_iterable(table.page_records(is_unique=True)):
        entry.mapped(lambda content: texts.extend(content[0]))
    assert {*texts} == {*table} == {f"blue.{n}" for n in range(400)}
    table.check()


def test_an_anonymised_snapshot_has_the_masked_keys() -> None:
    state, masks, keys = at_level(LEVEL_13), Pseudonymizer(), [f"ann-{n}" for n in range(600)]
    finish(state, keys)
    masked = snapshot.load(snapshot.map_records([dump(state)], masks.of))
    assert {*masked.tables.uniques} == {*map(masks.text, keys)} != {*keys}


def test_a_damaged_page_is_refused() -> None:
    with pytest.raises(ValueError, match="cannot be read"):
        State().tables.uniques.load_page(PageEntry(b"no page", b"\x01"))


def test_a_key_costs_less_than_64_bytes_even_before_its_page_leaves_memory() -> None:
    state, rng, count = at_level(LEVEL_13), random.Random(1), 20_480
    tracemalloc.start()
    try:
        for job_id in range(count):
            record = UniqueRecord(job_id, state.now_ms + DAY_MS + job_id * 1_000)
            keep_until_expiry(state, UNIQUE, f"order-{rng.randbytes(16).hex()}\nmail", record)
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert used / count < 64
