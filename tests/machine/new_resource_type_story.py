"""The checks that `test_new_resource_type` runs in a copy of the code with the added type."""

from types import SimpleNamespace
from typing import Any, cast

import msgspec

from cluster.actors.payloads.command_encryption import PayloadSealer
from cluster.actors.payloads.encryption_envelopes import TenantCipher
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import DONE, Rejected
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_9
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import Signed
from cluster.machine.stored.snippets import (  # type: ignore[import-not-found]
    DeleteSnippet,
    PutSnippet,
    Snippet,
    Snippets,
)
from cluster.machine.stored.tenants.commands import DropTenant
from cluster.services.base.errors import problem_from_rejection


def told(state: State, *commands: Any) -> list[Any]:
    entry = c.encode_batch(c.Batch(1, state.now_ms + 1, list(commands)))
    return apply(state, c.decode_batch(entry))[0]


def signed(command: Any) -> Signed:
    return Signed("ann (a)", msgspec.msgpack.encode(command))


def names(state: State, prefix: str = "", after: str = "", limit: int = 9) -> list[str]:
    return [row.name for row in state.tables[Snippets].page(prefix, after, limit)]


def main() -> None:
    state, mine = State(), PutSnippet(Snippet("red.a", "hi"))
    assert HIGHEST_LEVEL > LEVEL_9
    assert told(state, c.RaiseLevel(LEVEL_9), mine) == [DONE, Rejected.UNDECODABLE]
    assert told(state, c.RaiseLevel(HIGHEST_LEVEL), mine) == [DONE, DONE]

    assert told(
        state,
        signed(PutSnippet(Snippet("b", "x"))),
        signed(PutSnippet(Snippet("b", "y"), expected_version=1)),
        PutSnippet(Snippet("b", "z"), expected_version=1),
        PutSnippet(Snippet("red.b", "")),
        PutSnippet(Snippet("red.c", "")),
    ) == [DONE, DONE, Rejected.STALE_VERSION, DONE, Rejected.FULL]
    assert [(e.action, e.target, e.before, e.after) for e in state.tables.audit.rows()] == [
        ("store", "snippet b", b"null", b'{"changed_ms":3,"text":"x","version":1}'),
        (
            *("store", "snippet b", b'{"changed_ms":3,"text":"x","version":1}'),
            b'{"changed_ms":3,"text":"y","version":2}',
        ),
    ]
    assert names(state) == ["b", "red.a", "red.b"]
    assert names(state, limit=1) == ["b"]
    assert names(state, after="b") == names(state, "red.") == ["red.a", "red.b"]
    assert names(state, "red.", "red.a") == ["red.b"]

    twin = snapshot.load(snapshot.dump(state))
    invariants.check_invariants(twin)
    assert [*twin.tables[Snippets].rows()] == [*state.tables[Snippets].rows()]
    for each in (state, twin):
        assert told(each, DropTenant("red"), DeleteSnippet("b", 1)) == [
            DONE,
            Rejected.STALE_VERSION,
        ]
        assert names(each) == ["b"]
        assert told(each, DeleteSnippet("b"), DeleteSnippet("b")) == [DONE, Rejected.UNKNOWN]
        assert told(each, PutSnippet(Snippet("b", ""))) == [DONE]
        row = each.tables[Snippets].find("b")
        assert row is not None and row.version == 3  # The version of a deleted row is not reused.
    assert twin.digest == state.digest

    problem = problem_from_rejection(Rejected.UNKNOWN, about=DeleteSnippet("b"))
    assert (problem.code, problem.detail) == ("unknown_snippet", "no snippet has this name")

    keys: Any = SimpleNamespace(
        owner_of=lambda name: name.partition(".")[0],
        cipher_for_sealing=lambda queue: (
            TenantCipher("red", b"k" * 64) if queue == "red." else None
        ),
    )
    sealer = PayloadSealer(cast(Any, SimpleNamespace(state=state, feature_level=state.level)))
    sealer.data_keys = keys
    closed: Any = sealer.command(PutSnippet(Snippet("red.a", "hi"), 7))
    assert (closed.row.name, closed.expected_version) == ("red.a", 7)
    assert closed.row.text.startswith("qbox-t:red:")
    assert sealer.command(PutSnippet(Snippet("b", "hi"))) == PutSnippet(Snippet("b", "hi"))

    old = State()  # Its digest must match that of a release without snippets.
    told(old, c.RaiseLevel(LEVEL_9))
    for _ in range(200):
        told(old)
    print(old.digest)


if __name__ == "__main__":
    main()
