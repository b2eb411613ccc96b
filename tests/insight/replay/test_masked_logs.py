"""A masked log does the same as the one that it comes from, whatever commands are in it."""

import json
import struct
from collections.abc import Iterator
from enum import StrEnum
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

import msgspec
import pytest

from cluster.insight.replay.anonymize_log import NUMERIC_FIELDS, UNMASKED_TYPE_FIELDS, Pseudonymizer
from cluster.insight.replay.incident_file import MaskedState
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, SubmitJobs, decode_batch, encode_batch
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import JobEnd
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.locks.commands import ReleaseLock
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.nightly import size

GOLDEN = Path(__file__).parents[2] / "machine" / "golden"


def lives(name: str) -> Iterator[list[Batch]]:
    data, at = (GOLDEN / f"{name}.bin").read_bytes(), 0
    for life in json.loads((GOLDEN / f"{name}.json").read_text()):
        batches = []
        for _ in range(life["entries"]):
            (size,) = struct.unpack_from("<I", data, at)
            batches.append(decode_batch(data[at + 4 : at + 4 + size]))
            at += 4 + size
        yield batches


def shape(value: Any) -> Any:
    """All but what texts say."""
    if isinstance(value, str | bytes | set | frozenset):
        return len(value)
    if isinstance(value, msgspec.Struct):
        return type(value), *(shape(getattr(value, name)) for name in value.__struct_fields__)
    if isinstance(value, dict):
        return len(value)
    return [shape(each) for each in value] if isinstance(value, list | tuple) else value


@pytest.mark.parametrize("name", ["level-8", "v9", "v10", "v11", "v19"])
@pytest.mark.parametrize("begin", [0, 20])
def test_what_commands_answer_stays_the_same(name: str, begin: int) -> None:
    for batches in lives(name):
        state, masks = State(), Pseudonymizer()
        for batch in batches:
            masks.learn_tenants(batch)
        for batch in batches[:begin]:
            apply(state, batch)
        shadow = MaskedState(state, masks)
        for batch in batches[begin:]:
            masked = decode_batch(encode_batch(shadow.masked(batch)))
            results, _ = apply(state, batch)
            for one, other, command in zip(
                results, apply(shadow.state, masked)[0], batch.commands, strict=True
            ):
                assert shape(one) == shape(other), command
        assert snapshot.load(snapshot.dump(shadow.state)).digest == shadow.state.digest


def progress(state: State) -> object:
    """What results do not show: the states of the jobs, and how many owners each lock has."""
    tables = state.tables
    jobs = {job.id: job.state for job in tables.jobs.values()}
    locks = sorted((len(row.holders), len(row.queue)) for row in tables.locks.rows())
    return state.next_job_id, jobs, len(tables.dead), locks


def test_the_scripted_run_stays_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    """The script covers the open feature level, which has no golden log. One export begins with
    the empty state, and the other begins anew every few entries, to mask the rows of snapshots."""
    monkeypatch.syspath_prepend(GOLDEN.parent)
    # test_golden_log.py runs the same script with this costly check.
    monkeypatch.setattr("scripted_log.check_invariants", lambda state: None)
    _, log = import_module("scripted_run").scripted_run()
    batches = [*map(decode_batch, log)]
    state = State()

    def export() -> MaskedState:
        masks = Pseudonymizer()
        for batch in batches:
            masks.learn_tenants(batch)
        return MaskedState(state, masks)

    shadows = {"whole": export()}
    for index, batch in enumerate(batches):
        if index % size(100, 25) == 0:
            shadows["recent"] = export()
        masked = {name: encode_batch(each.masked(batch)) for name, each in shadows.items()}
        results, _ = apply(state, batch)
        for name, shadow in shadows.items():
            masked_results, _ = apply(shadow.state, decode_batch(masked[name]))
            assert shape(masked_results) == shape(results), (name, index, batch)
            assert progress(shadow.state) == progress(state), (name, index, batch)


@pytest.mark.parametrize(
    "form",
    [
        "workflow:12/{}",
        "template:{}@3",
        "sent-by-tenant:{}",
        "{}\x1dof job 12 0",
        "\x1devent {}\x1dof job 12 0",
        "\x1e{}",
        "\x1eby={}",
        "\x1eby=job 12",
        "{0}\x1f{0}\n\ncache",
        "settles key",
        "{};;;;assigned",
        "\x1dimported 12",
    ],
)
def test_only_the_private_part_of_an_interpreted_text_is_masked(form: str) -> None:
    masks = Pseudonymizer()
    assert masks.text(form.format("secret")) == form.format(masks.text("secret"))


def test_fields_keep_only_what_reducers_interpret() -> None:
    masks = Pseudonymizer()

    def rows(text: str) -> list[object]:
        outcome = JobEnd("12", "work", "failed", 1, "E", text, msgspec.Raw(f'"{text}"'.encode()))
        labels = {"quorate.once": '["work"]', "pool": text, f"quorate.version.{text}": "true"}
        return [
            ReleaseLock(text, f"job 12 at {text} (block 2)"),
            ReleaseLock(text, f"job 12 {text}"),
            SubmitJobs([], request_key=f"\x1e{text}.12"),
            LimitSubject("key", "account", text),
            LimitSubject("tenant", text),
            Limit("tenant", text),
            Limit("tenant", "default"),
            SetControl("task", f"{text}\x1fwork"),
            JobSpec("work", payload_types=f'["event",["list",[["{text}",{{"{text}":null}}],0]]]'),
            WorkerSpec(text, 1, (), (), labels | {"price": text, "price.regular": "1.5/h"}),
            Wants(requires=(("pool", text), ("quorate.release", "v2"))),
            msgspec.json.encode(outcome),
            msgspec.json.encode({"$stored": text}),
        ]

    assert masks.of(rows("secret")) == rows(masks.text("secret"))


@pytest.mark.parametrize("text", ["job 123456", "\x1eorder.123456", '{"id":"123456"}', "price"])
def test_a_text_of_a_user_that_resembles_an_interpreted_text_is_masked(text: str) -> None:
    masked = Pseudonymizer().of(ReleaseLock(text, "ann")).name
    assert "123456" not in masked
    assert masked != text


def test_payloads_that_are_alike_are_masked_once(monkeypatch: pytest.MonkeyPatch) -> None:
    words, made = list[bytes](), Pseudonymizer._pseudonym

    def counted(masks: Pseudonymizer, word: bytes, turn: int) -> bytes:
        words.append(word)
        return made(masks, word, turn)

    monkeypatch.setattr(Pseudonymizer, "_pseudonym", counted)
    secret, other = b"secretsecretsecret", b"anotherotherother"
    masked = Pseudonymizer().of([secret] * 1_000 + [other])
    assert words == [secret, other]
    assert [len(set(masked)), len(masked)] == [2, 1_001]


def test_the_exempt_fields_belong_to_existing_types() -> None:
    """The exemptions name their types as strings, which a rename of a class would miss."""
    fields, pending = set[tuple[str, str]](), [msgspec.Struct]
    while pending:
        for kind in pending.pop().__subclasses__():
            fields |= {(kind.__name__, name) for name in kind.__struct_fields__}
            pending.append(kind)
    assert {*UNMASKED_TYPE_FIELDS, *NUMERIC_FIELDS} - fields == set()


@pytest.mark.parametrize("path", sorted(GOLDEN.glob("*.snapshot")), ids=lambda path: path.stem)
def test_a_masked_snapshot_loads(path: Path) -> None:
    state = snapshot.load([path.read_bytes()])
    masked = MaskedState(state, Pseudonymizer()).state
    assert len(masked.tables.jobs) == len(state.tables.jobs)


class Colour(StrEnum):
    RED = "red"


class Painted(msgspec.Struct):
    colour: Colour
    side: Literal["left", "right"] | None
    coats: tuple[Literal["primer", "gloss"], ...]
    owner: str
    notes: dict[Literal["shade"], str]


def test_the_type_of_a_field_decides_whether_it_is_a_constant() -> None:
    row = Painted(Colour.RED, "left", ("primer", "gloss"), "primer", {"shade": "secret"})
    masked = Pseudonymizer().of(row)
    assert (masked.colour, masked.side, masked.coats) == (row.colour, row.side, row.coats)
    assert masked.owner != row.owner
    assert "secret" not in masked.notes.values()


def test_a_masked_log_of_the_newest_level_decodes_and_keeps_its_applications() -> None:
    for batches in lives("v19"):
        state = State()
        shadow = MaskedState(state, masks := Pseudonymizer())
        for batch in batches:
            masks.learn_tenants(batch)
            apply(shadow.state, decode_batch(encode_batch(shadow.masked(batch))))
            apply(state, batch)
            assert len(shadow.state.tables.versions) == len(state.tables.versions)
