"""What is known of a kind of thing that the cluster replicates, said once, beside its rows.

From there follow its tables, which commands the log may hold at which feature level, what the audit
trail tells, what goes with a deleted tenant, and how refusals are worded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

from msgspec import Struct

from cluster.machine.base.registry import AnyTable
from cluster.machine.results import Rejected

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

# What the audit trail calls the thing that a command is about, and what is shown of it.
Look: TypeAlias = "Callable[[State, Any], tuple[str, Any]]"
Forget: TypeAlias = "Callable[[State, str, Effects], Iterator[None]]"

# A sealed text is at most this many times as long as the limit of its plain text. JSON takes up to
# six bytes for a character, base64 adds a third, and the envelope has a header.
SEALED_GROWTH = 9


def all_but_name(row: Any) -> dict[str, Any]:
    return {field: getattr(row, field) for field in row.__struct_fields__[1:]}


class Noun(Struct, frozen=True, kw_only=True):
    """`level` is the feature level that brought it: from there on its commands may be written, and
    its tables count in the digest of the state. `later` has by level what came afterwards: tables,
    commands, and fields of commands as `Command.field`.

    `audited` are the commands that people give, with what the audit trail says that they do, and
    `commands` all others. Their reducers stand beside them, or in the modules `reducers`.

    `look` is asked before and after each audited command. Without it the thing is the row of the
    first table that has the command's `name`, of which `shown` is told.

    `of_tenants` are the words of the audit trail before the names of things, where these begin with
    the tenant's, and `tenants` those before the name of a tenant itself. `forget` deletes what a
    tenant had, in steps.

    `sealed` names the fields in which tenants say what is encrypted under their keys before the log
    has it: JSON as bytes, text, conditions, or tuples of these. If the command carries a row, they
    are fields of that row. They are encrypted from the feature level `sealed_since` on, because
    older members would not decrypt them. What is in jobs takes more than that, see
    `cluster/actors/payloads/sealing.py`.

    `refusals` are the codes and the wording for clients, of refusals that mean something special
    here."""

    name: str
    level: int
    later: Mapping[int, tuple[type[Any] | str, ...]] = {}
    tables: tuple[type[AnyTable], ...] = ()
    commands: tuple[type[Struct], ...] = ()
    audited: Mapping[type[Struct], str] = {}
    reducers: tuple[str, ...] = ()
    look: Look | None = None
    shown: Callable[[Any], Any] = all_but_name
    of_tenants: tuple[str, ...] = ()
    tenants: tuple[str, ...] = ()
    forget: Forget | None = None
    sealed: Mapping[type[Struct], tuple[str, ...]] = {}
    sealed_since: int = 0
    refusals: Mapping[Rejected, tuple[str, str]] = {}

    def look_at(self, state: State, command: Any) -> tuple[str, Any]:
        if self.look is not None:
            return self.look(state, command)
        table: Any = state.tables[self.tables[0]]
        row = table.find(command.name)
        return f"{self.name} {command.name}", None if row is None else self.shown(row)

    def level_of(self, kind: type[Any]) -> int:
        """From where on this table or command of it counts."""
        return next((level for level, names in self.later.items() if kind in names), self.level)
