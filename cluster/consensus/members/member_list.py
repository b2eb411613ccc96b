"""Raft configurations (`MemberList`) and the pure functions that derive one from another.

A configuration is a log entry, and takes effect as soon as it is appended, even before it commits
(Raft thesis 4.1). Each step changes at most one voter, so the majorities before and after it always
overlap. `change_safety_rules.py` decides when a step may be taken.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from cluster.consensus.public_types import ConsensusStartError, MembershipError

from .incarnation import UNNAMED_INCARNATION
from .regions_and_generations import FOUNDING_HISTORY_MAX, NO_LAYOUT, FailoverRecord, RegionLayout

CONFIG_PREFIX = b"\x20"  # first byte of a log entry that holds a configuration
MEMBERS_MAX = 64
REMOVED_MAX = 64

VoterStatus = Literal["voter", "joining", "learner"]


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One cluster member. `folder` is the id of the data folder it was first seen with, or "".

    A `joining` member becomes a voter once it has caught up; a `learner` only on request.
    """

    id: str
    standing: VoterStatus
    folder: str = ""


class MemberList(msgspec.Struct, frozen=True, array_like=True):
    """One Raft configuration.

    `epoch` counts the changes. `removed` holds (node id, folder id) pairs, newest last.
    `incarnation` is the incarnation id; it is "" before the first leader, or if an earlier release
    wrote the entry. `layout` is None in a cluster that has never had regions.
    """

    epoch: int
    members: tuple[Member, ...]
    removed: tuple[tuple[str, str], ...] = ()
    incarnation: str = ""
    layout: RegionLayout | None = None

    @property
    def generation(self) -> int:
        return 0 if self.layout is None else self.layout.generation

    @property
    def log_incarnation(self) -> str:
        """The incarnation of a log that ends with this configuration, or "" before its first
        leader."""
        return self.incarnation or (UNNAMED_INCARNATION if self.epoch else "")

    @property
    def incarnation_from_folders(self) -> str:
        """An incarnation id derived from the members' folder ids, for a cluster created without
        one. It is deterministic because earlier releases drop the id, so a later leader must derive
        it again."""
        bound = [(member.id, member.folder) for member in self.members if member.folder]
        return hashlib.sha256("\n".join(min(bound)).encode()).hexdigest()[:16] if bound else ""

    def find(self, node_id: str) -> Member | None:
        return next((member for member in self.members if member.id == node_id), None)

    @property
    def ids(self) -> tuple[str, ...]:
        return tuple(member.id for member in self.members)

    @property
    def voters(self) -> tuple[str, ...]:
        return tuple(member.id for member in self.members if member.standing == "voter")

    def refusal(self, node_id: str, folder: str) -> str:
        """Return the reason why a node with this data folder may not act as that member, or ""."""
        if (node_id, folder) in self.removed:
            return "removed"
        member = self.find(node_id)
        if member is not None and member.folder not in ("", folder):
            return "other_folder"
        return ""

    def has_bound(self, node_id: str, folder: str) -> bool:
        """Return whether this data folder belongs, or once belonged, to that member."""
        member = self.find(node_id)
        return (member is not None and member.folder == folder) or (node_id, folder) in self.removed

    def is_bound_to_another(self, node_id: str, folder: str) -> bool:
        """Return whether this data folder belongs, or once belonged, only to other members."""
        bindings = [*((member.id, member.folder) for member in self.members), *self.removed]
        owners = {owner for owner, bound in bindings if bound == folder}
        return bool(folder and owners) and node_id not in owners

    def inherit_incarnation(self, before: MemberList) -> MemberList:
        """Carry over the previous incarnation id, which earlier releases omit from a change."""
        return (
            self
            if self.incarnation
            else msgspec.structs.replace(self, incarnation=before.incarnation)
        )


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(MemberList)


def initial_members(ids: Iterable[str]) -> MemberList:
    """Return the configuration that all nodes of a new cluster are started with."""
    sorted_ids = tuple(sorted(set(ids)))
    if len(sorted_ids) > MEMBERS_MAX:
        raise ConsensusStartError(
            f"the cluster would have {len(sorted_ids)} members; at most {MEMBERS_MAX} are possible"
        )
    return MemberList(0, tuple(Member(node_id, "voter") for node_id in sorted_ids))


NO_MEMBERS = MemberList(0, ())  # The configuration of a node that has not been added yet.


def encode_members(members: MemberList) -> bytes:
    """Encode a configuration. Without a layout, the bytes are those of earlier releases."""
    fields = msgspec.structs.astuple(members)
    return _encoder.encode(fields[:-1] if members.layout is None else fields)


def decode_members(data: bytes) -> MemberList:
    """Decode and validate a configuration. Raises ValueError."""
    try:
        members = _decoder.decode(data)
    except msgspec.MsgspecError as error:
        raise ValueError(
            f"the stored list of cluster members cannot be decoded: {error}"
        ) from error
    if list(members.ids) != sorted(set(members.ids)) or len(members.ids) > MEMBERS_MAX:
        raise ValueError(
            "the stored member list is not valid: members are not sorted, not unique or too many"
        )
    return members


def config_entry(members: MemberList) -> bytes:
    return CONFIG_PREFIX + encode_members(members)


def config_of(command: bytes) -> MemberList | None:
    """Return the configuration in a log entry, or None if the entry has none. Raises ValueError if
    the configuration is invalid."""
    return decode_members(command[1:]) if command[:1] == CONFIG_PREFIX else None


# Steps ------------------------------------------------------------------------------------------


def with_member(old: MemberList, node_id: str, standing: VoterStatus) -> MemberList:
    """Return the configuration with a new member, or with a learner that is now `joining`."""
    if (member := old.find(node_id)) is not None:
        if (member.standing, standing) == ("learner", "joining"):
            return _with_changes(old, {node_id: (standing, None)})
        raise MembershipError("already_member", f"{node_id} is a member already")
    if len(old.members) >= MEMBERS_MAX:
        raise MembershipError("too_many", f"a cluster has at most {MEMBERS_MAX} members")
    return _next_configuration(
        _without_rival(old, node_id), (*old.members, Member(node_id, standing))
    )


def without_member(old: MemberList, node_id: str) -> MemberList:
    """Return the configuration without this node, which is either a member or a node that a
    failover left out (see `RegionLayout.possible_rivals`).
    """
    member = old.find(node_id)
    if node_id in (old.layout or NO_LAYOUT).possible_rivals:
        return _next_configuration(_without_rival(old, node_id), old.members)
    if member is None:
        member_ids = ", ".join(old.ids)
        raise MembershipError(
            "not_a_member", f"{node_id} is not a member; the members are {member_ids}"
        )
    if old.voters == (node_id,):
        raise MembershipError(
            "last_voter",
            f"{node_id} is the only voter, so it cannot be removed; add another voter first",
        )
    removed = old.removed
    if member.folder:
        removed = (*removed, (member.id, member.folder))[-REMOVED_MAX:]
    remaining = tuple(other for other in old.members if other.id != node_id)
    return MemberList(
        old.epoch + 1, remaining, removed, old.incarnation, _layout_of(old, remaining)
    )


def _without_rival(old: MemberList, node_id: str) -> MemberList:
    if old.layout is None:
        return old
    remaining = tuple(each for each in old.layout.possible_rivals if each != node_id)
    layout = msgspec.structs.replace(old.layout, possible_rivals=remaining)
    return msgspec.structs.replace(old, layout=layout)


def with_voter(old: MemberList, node_id: str) -> MemberList:
    """Return the configuration in which a member that has caught up is a voter."""
    return _with_changes(old, {node_id: ("voter", None)})


def with_learner(old: MemberList, node_id: str) -> MemberList:
    """Return the configuration in which a member is a learner."""
    return _with_changes(old, {node_id: ("learner", None)})


def with_layout(old: MemberList, layout: RegionLayout) -> MemberList:
    return msgspec.structs.replace(old, epoch=old.epoch + 1, layout=layout)


def after_failover(old: MemberList, founding: FailoverRecord) -> MemberList:
    """Return the first configuration after a failover, which has only the new voters (founders) and
    the guests (see `RegionLayout`). Unlike other changes, it may replace several voters at once. It
    ends a switchover, and lifts the lease, as no standby is left.
    """
    voters = tuple(
        Member(m.id, "voter", m.folder) for m in old.members if m.id in founding.founders
    )
    old_layout = _layout_of(old, voters) or NO_LAYOUT
    guests = [m for m in old.members if m.id in old_layout.guests and m.standing == "learner"]
    new_members = {member.id: member for member in (*guests, *voters)}
    left_out = [each for each in old.ids if each not in new_members]
    layout = RegionLayout(
        old_layout.regions,
        foundings=(*old_layout.foundings, founding)[-FOUNDING_HISTORY_MAX:],
        possible_rivals=(*old_layout.possible_rivals, *left_out)[-MEMBERS_MAX:],
        guests=old_layout.guests,
    )
    return _next_configuration(msgspec.structs.replace(old, layout=layout), new_members.values())


def _layout_of(old: MemberList, remaining: tuple[Member, ...]) -> RegionLayout | None:
    """Return the configuration's region data (`RegionLayout`), limited to the members in
    `remaining`."""
    if old.layout is None:
        return None
    ids = {member.id for member in remaining}
    regions = tuple(pair for pair in old.layout.regions if pair[0] in ids)
    return msgspec.structs.replace(old.layout, regions=regions)


def with_bound_folders(
    old: MemberList, folders: Mapping[str, str], incarnation: str = ""
) -> MemberList:
    """Return the configuration with members bound to their data folders, and with the incarnation
    id set if it was missing. The voters do not change."""
    new = _with_changes(old, {node_id: (None, folder) for node_id, folder in folders.items()})
    return msgspec.structs.replace(new, incarnation=old.incarnation or incarnation)


def is_single_step(old: MemberList, new: MemberList) -> bool:
    """Return whether `new` directly follows `old` and differs by at most one voter."""
    return len(set(old.voters) ^ set(new.voters)) <= 1 and new.epoch == old.epoch + 1


def _with_changes(
    old: MemberList, changes: Mapping[str, tuple[VoterStatus | None, str | None]]
) -> MemberList:
    changed = []
    for member in old.members:
        standing, folder = changes.get(member.id, (None, None))
        changed.append(
            Member(
                member.id, standing or member.standing, member.folder if folder is None else folder
            )
        )
    return _next_configuration(old, changed)


def _next_configuration(old: MemberList, members: Iterable[Member]) -> MemberList:
    ordered = tuple(sorted(members, key=lambda member: member.id))
    return MemberList(old.epoch + 1, ordered, old.removed, old.incarnation, old.layout)
