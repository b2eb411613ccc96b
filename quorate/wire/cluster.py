"""Request and response types for cluster membership, leadership and the feature level."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar

from msgspec import Meta

from .base import Answer, Request, choice

# Control characters are listed explicitly, because regex dialects disagree about whitespace.
ADDRESS = r"^(\[[0-9A-Fa-f:.]+\]|[^\x00-\x20\x7f-\xa0\s:/@\[\]]+):[1-9][0-9]{0,4}$(?!\n)"
ADDRESS_RULE = "host:port, like 10.0.0.4:7001 or [fd00::4]:7001"


class MemberView(Answer):
    COMPONENT: ClassVar[str] = "Member"

    id: str
    http: str | None = None
    role: str = "follower"
    connected: bool = False
    match_index: int | None = None  # Only the leader knows this for other members.
    last_contact_ms: float | None = None
    standing: str = "voter"  # or joining (becomes a voter), learner, none (not a member)
    version: str | None = None
    releases: str | None = None  # The library versions with which it computes schedules.
    clock_skew_seconds: float | None = None  # How far its clock is ahead of the responding node's.
    feature_levels: tuple[int, int] | None = None  # The range that it supports, if reported.
    feature_level_max: int | None = None  # Its configured cap, if any.
    disk_full: bool | None = None  # Only the leader knows this for other members.


class MembersAnswer(Answer):
    """The cluster's members. `epoch` counts the membership changes."""

    epoch: int
    members: list[MemberView] = []


class MemberRequest(Request):
    """A node to add. `id` is the host:port at which other nodes reach it (its `advertise` setting).
    A `learner` replicates the log but never votes."""

    id: Annotated[
        str, Meta(min_length=3, max_length=300, pattern=ADDRESS, description=ADDRESS_RULE)
    ]
    learner: bool = False


class FeatureLevelAnswer(Answer):
    """The cluster's feature level, the format version that all members can read. `willing` is the
    highest level that all members allow, or 0 while one has not reported. `raises_in_seconds` is
    the time until the automatic raise, which only the leader knows."""

    level: int
    known: int  # The highest level that the responding node supports.
    willing: int
    raises_in_seconds: float | None


class ClusterAnswer(Answer):
    node_id: str
    leader_id: str | None
    leader: str | None
    role: str
    is_leader: bool
    has_quorum: bool
    ready: bool
    term: int
    epoch: int
    applied_index: int
    commit_index: int
    digest: str
    feature_level: FeatureLevelAnswer
    access: Annotated[str, choice("on", "off"), Meta(description="on: API keys are required.")]
    members: list[MemberView]
    warnings: list[str]
    consensus: dict[str, Any]


class TransferRequest(Request):
    """Transfers leadership to the member `to`, by default the most up-to-date one."""

    to: str | None = None


class TransferAnswer(Answer):
    leader_id: str


class UpgradeRequest(Request):
    """Raises the feature level to `to`, by default the highest that any node supports. `dry_run`
    only checks whether that is possible."""

    to: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    dry_run: bool = False


class UpgradeAnswer(Answer):
    """`level` is the cluster's feature level now, or would be after a `dry_run`."""

    before: int
    level: int
    dry_run: bool
