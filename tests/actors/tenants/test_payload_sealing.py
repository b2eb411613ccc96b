"""Tests that the sealer encrypts the job data of every command, and that envelopes decrypt."""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from cluster.actors.payloads.command_encryption import _SEAL_METHODS
from cluster.actors.payloads.encryption_envelopes import TenantCipher, decrypt_envelopes
from cluster.machine.commands import Command
from cluster.machine.stored.alerts.commands import (
    AcknowledgeIncident,
    EscalateIncident,
    HearCheckin,
    MoveIncident,
    PutCheckin,
    SetChannel,
)
from cluster.machine.stored.applications.commands import StoreVersion
from cluster.machine.stored.durable.commands import AdvanceFunctions, AnswerQuestion, TellQuestion
from cluster.machine.stored.hooks.commands import PutHook, PutRule
from cluster.machine.stored.imports.commands import ImportLost, ImportSignals
from cluster.machine.stored.jobs.commands import NoteJobs
from cluster.machine.stored.tasks.commands import PutDeclaration
from cluster.machine.stored.templates.commands import StoreTemplate
from cluster.machine.stored.workflows.commands import LimitFanOuts

SAYING = {
    "payload", "payloads", "output", "outputs", "log", "logs", "error_message", "states", "texts",
    "items", "opening",
}  # fmt: skip
# These carry notifications for people.
OF_THE_CLUSTER = {MoveIncident, AcknowledgeIncident, EscalateIncident, TellQuestion}
ALREADY_SEALED = {ImportLost, ImportSignals}
SEARCHED = {NoteJobs}  # lists find jobs by these texts
COUNTED = {LimitFanOuts}  # Its `items` is a number.
# These call their results `value`, or their template data `content`.
OTHERS = {AdvanceFunctions, AnswerQuestion, StoreTemplate}
# These carry definitions of jobs, secrets and messages.
OTHERS |= {PutRule, PutHook, PutCheckin, HearCheckin, SetChannel, PutDeclaration, StoreVersion}


def fields(kind: Any, seen: set[type]) -> Iterator[str]:
    """Yields the names of all fields of a command, including those of nested types."""
    if isinstance(kind, msgspec.inspect.StructType):
        if kind.cls in seen:
            return
        seen.add(kind.cls)
        for field in kind.fields:
            yield field.name
            yield from fields(field.type, seen)
    for inner in (getattr(kind, "item_type", None), *getattr(kind, "types", ())):
        if inner is not None:
            yield from fields(inner, seen)


def test_every_command_with_job_data_has_a_seal_method() -> None:
    saying = {
        command
        for command in get_args(Command)
        if SAYING.intersection(fields(msgspec.inspect.type_info(command), set()))
    }
    unsealed = OF_THE_CLUSTER | ALREADY_SEALED | SEARCHED | COUNTED
    assert saying - unsealed | OTHERS == set(_SEAL_METHODS)


def test_concatenated_envelopes_are_valid_json_before_and_after_decryption() -> None:
    envelopes = TenantCipher("red", b"k" * 64)
    texts = envelopes.parts([b'{"a":', b',"b":', b"}"])
    closed = texts[0] + envelopes.value(b'[1,"x"]') + texts[1] + b"null" + texts[2]
    assert len(msgspec.json.decode(closed)) == 5
    assert decrypt_envelopes(closed, lambda _: envelopes) == b'{"a":[1,"x"],"b":null}'
    callback = b'%b"job":{"error":"%b"}}' % (
        envelopes.opening(b'{"to":"a",'), b"E: " + envelopes.text('so "bad"').encode()
    )  # fmt: skip
    assert (
        decrypt_envelopes(callback, lambda _: envelopes)
        == b'{"to":"a","job":{"error":"E: so \\"bad\\""}}'
    )
    assert set(
        msgspec.json.decode(decrypt_envelopes(closed, lambda _: TenantCipher("red", b"x" * 64)))
    ) == {"(encrypted with a key that was deleted)", None}
    assert (
        decrypt_envelopes(envelopes.value(b"1"), lambda _: None)
        == b'"(encrypted with a key that was deleted)"'
    )


def test_plaintext_that_looks_like_an_envelope_is_not_decrypted_again() -> None:
    """A response that one node forwards to another is decrypted by both."""
    envelopes = TenantCipher("red", b"k" * 64)
    said = msgspec.json.encode(envelopes.text("hidden"))
    once = decrypt_envelopes(envelopes.value(said), lambda _: envelopes)
    assert decrypt_envelopes(once, lambda _: envelopes) == once
    assert msgspec.json.decode(once) == msgspec.json.decode(said)


def test_the_opening_of_a_callback_payload_can_be_decrypted_alone() -> None:
    envelopes = TenantCipher("red", bytes(64))
    shown = envelopes.opening(b'{"to":"a",').removesuffix(b",") + b"}"
    assert msgspec.json.decode(decrypt_envelopes(b"[%b,1]" % shown, lambda tenant: envelopes)) == [
        {"to": "a"},
        1,
    ]
