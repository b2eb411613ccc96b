"""Feature levels: what a cluster may write, so that all of its members can read it.

The state carries a level. Nothing that a release brought is proposed, or written into a snapshot,
before the cluster has reached that release's level, and it is raised only when every member has
announced a release that knows it. So members of two releases serve one cluster, and until the level
is raised the older one may come back.

A new command or field gets its level where its noun is declared, a new meaning in `base.levels`;
`tests/machine/test_levels.py` asks for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Self

from cluster.machine.base.levels import (
    BASE_LEVEL,
    BILLS,
    BROUGHT,
    CORRECTIONS,
    HOLDS,
    ISOLATION,
    LINES,
    MANY,
    PROMPT,
    RELAYS,
    REPAIRS,
    SHARING,
)
from cluster.machine.nouns import NOUNS

# The level that a command needs to be proposed. RaiseLevel goes to none but releases that announce
# levels, and these all know it.
COMMAND_LEVELS: dict[type, int] = {
    each: noun.level_of(each) for noun in NOUNS for each in (*noun.commands, *noun.audited)
}
# The same for fields that were appended to a command, or to a value inside of one, after MANY. Who
# fills such a field in asks for its level: an older release reads the command without it.
FIELDS: dict[str, int] = {
    name: level
    for noun in NOUNS
    for level, names in noun.later.items()
    for name in names
    if isinstance(name, str)
}
# What each level brought, as far as this release knows. Nouns may bring levels of their own.
LEVELS: dict[int, str] = {
    **{noun.level: f"{noun.name}s" for noun in NOUNS},
    **BROUGHT,
}
HIGHEST_LEVEL = max(LEVELS)


def is_known(command: type, level: int) -> bool:
    """Whether a cluster at this level applies the command. One of a later level is refused like one
    that cannot be decoded, because an older member cannot decode it."""
    return COMMAND_LEVELS.get(command, 0) <= level


class Support(NamedTuple):
    """The levels that a member's release knows. `held` is the highest that its operator lets the
    cluster be raised to, `born` the highest that was known when its data folder was new; 0: none
    is set, or the folder joined a cluster."""

    highest: int
    lowest: int = BASE_LEVEL
    held: int = 0
    born: int = 0

    @property
    def willing(self) -> int:
        return min(self.highest, self.held or self.highest)

    @classmethod
    def read(cls, meta: Mapping[str, str]) -> Self | None:
        """What a member told about itself; None if that says nothing of levels."""
        words = meta.get("levels", "").split()
        if len(words) < len(cls._fields) or not all(map(str.isdecimal, words)):
            return None
        highest, lowest, held, born = map(int, words[: len(cls._fields)])
        return cls(highest, lowest, held, born)

    def meta(self) -> dict[str, str]:
        """What this member tells the others, for `read`."""
        return {"levels": " ".join(map(str, self))}


OWN = Support(HIGHEST_LEVEL)


class MemberLevels(NamedTuple):
    """What a member of the cluster knows; `support` is None while it is not connected."""

    id: str
    support: Support | None


class Common(NamedTuple):
    """The levels that all members of a cluster know."""

    willing: int  # the highest level that they let it be raised to; 0: some have not said
    is_new: bool  # none of them ever ran a release that knows less, to which it could go back

    @classmethod
    def of(cls, members: Sequence[MemberLevels]) -> Self:
        supports = [member.support for member in members]
        known = [support for support in supports if support is not None]
        willing = 0
        if known and len(known) == len(supports):
            willing = min(support.willing for support in known)
        return cls(willing, all(support.born >= willing for support in known))


def refusal(level: int, highest: int) -> str:
    """Why a release that knows no more than `highest` must not go on; "" if it may."""
    if level <= highest:
        return ""
    return (
        f"the data is at feature level {level}, this release knows levels up to {highest}: use "
        f"a release that knows level {level}; a cluster never goes back to a lower one"
    )
