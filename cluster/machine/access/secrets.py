"""Secrets that jobs name instead of having them in their payloads.

The machine holds boxes that it cannot open: whoever asks for the value has the key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from cluster.machine.base.levels import SHARING
from cluster.machine.base.named import NamedRows, forget_named
from cluster.machine.base.noun import Noun
from cluster.machine.base.registry import reduces
from cluster.machine.base.shares import full_text
from cluster.machine.results import DONE, Rejected, Result
from cluster.plan import Ms

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

BOX_BYTES_MAX = 17 << 10

# `red.stripe` is what the tenant red calls stripe.
SecretName = Annotated[
    str,
    Meta(
        pattern=r"^([a-z0-9][a-z0-9_-]{0,39}\.)?[A-Za-z0-9_-]{1,100}$",
        description="Up to 100 letters, digits, - and _; of a tenant after its name and a dot.",
    ),
]


class Secret(Struct, array_like=True, frozen=True, gc=False):
    name: SecretName
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)]
    changed_ms: Ms = 0


class SetSecret(Struct, array_like=True, frozen=True, gc=False, tag=73):
    """Store a secret. Without `box` it is deleted."""

    name: SecretName
    box: Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)] = b""


class Secrets(NamedRows[Secret]):
    """The table."""

    section = "secrets"
    row = Secret
    rows_max, rows_share = 10_000, 100

    def check(self) -> None:
        assert all(row.box for row in self.rows()), "a secret without a value"


@reduces(SetSecret)
def set_secret(state: State, command: SetSecret, effects: Effects) -> Result:
    table = state.tables[Secrets]
    if not command.box:
        if table.find(command.name) is None:
            return Rejected.UNKNOWN_SECRET
        table.drop(command.name)
        return DONE
    if not table.has_room(state, command.name):
        return Rejected.FULL
    table.put(Secret(command.name, command.box, state.now_ms))
    return DONE


NOUN = Noun(
    name="secret",
    level=SHARING,
    tables=(Secrets,),
    audited={SetSecret: "store"},
    shown=lambda row: {"changed_ms": row.changed_ms},
    of_tenants=("secret",),
    forget=forget_named(Secrets),
    refusals={
        Rejected.UNKNOWN_SECRET: ("unknown_secret", "no secret has this name"),
        Rejected.FULL: ("conflict", full_text("secrets", Secrets.rows_max, Secrets.rows_share)),
    },
)
