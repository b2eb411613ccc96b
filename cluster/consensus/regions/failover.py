"""Runs a forced failover from one member of the standby region.

The member surveys all others until it is clear that the primary is gone and the lease has expired.
It then tells the standby member with the most complete log to found the next generation. Each voter
of the founding enforces the lease and the rules about logs itself. Only this module checks that the
region is the successor, because the operator may override that rule.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import NamedTuple

from cluster.consensus.members.regions_and_generations import (
    NO_LAYOUT,
    TERMS_PER_GENERATION,
    FailoverRecord,
    generation_of,
)
from cluster.consensus.network.message_format import (
    MemberStatusReply,
    MemberStatusRequest,
    StartFailover,
)
from cluster.consensus.public_types import MembershipError
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.pysyncobj_safety_guards import majority
from cluster.consensus.raft_protocol import RaftCore

POLL_S = 0.02
SURVEY_TIMEOUT_S = 1.0
AGAIN_S = 0.1
DOUBT_S = 3.0  # A reason to refuse must last this long, because the primary may have just died.
RECENT_CONTACT_MS = 1_000
ELECTION_TIMEOUT_S = 4.0
ELECTION_ATTEMPTS_MAX = 4

Replies = dict[str, MemberStatusReply]


class FailoverResult(NamedTuple):
    """A finished failover. `silent_s` is the time since the standby last heard the old leader, or
    None if all its members have restarted since. `absent` are the new voters to which this node is
    not connected."""

    founding: FailoverRecord
    silent_s: float | None
    absent: tuple[str, ...]


async def fail_over(
    core: RaftCore,
    region: str,
    *,
    ignore_obstacles: bool,
    at_ms: int,
    by: str,
    approve: Callable[[], Awaitable[None]] | None = None,
) -> FailoverResult:
    """Make the members of `region`, which include this node, the voters of a new generation.
    `at_ms` is the wall-clock time of this call, and `by` is the operator. `approve()` runs when the
    failover has become possible and nothing has changed yet, and its exceptions pass through.

    Raises MembershipError. Its code is "unsafe" if nothing was changed, and "unknown" if the
    founding was started and should be repeated.
    """
    _require_own_region(core, region)
    earlier_foundings, contact_at = _applied_foundings(core), None
    began_at = now()

    def is_done() -> bool:
        return _applied_foundings(core) != earlier_foundings and core.engine.leader() is not None

    if approve is not None:
        await _until_safe(core, region, is_done, ignore_obstacles=ignore_obstacles)
        await approve()  # This may take a while, so the founding needs a new survey.
    for attempt in count():
        try:
            replies = await _until_safe(core, region, is_done, ignore_obstacles=ignore_obstacles)
        except MembershipError as error:
            if not attempt:
                raise
            raise _unfinished_error(str(error)) from None
        if replies and not attempt:
            contact_at = _last_contact_at(replies)
        if replies:
            order = StartFailover(_next_term(replies), region, at_ms + _ms_since(began_at), by)
            _trigger_election(core, order, replies, by_commit=attempt % 2 == 1)
        if await _until(is_done, ELECTION_TIMEOUT_S):
            break
        if attempt + 1 == ELECTION_ATTEMPTS_MAX:
            raise _unfinished_error(f"the members in the region {region} did not elect a leader")
    absent = tuple(peer for peer in core.member_tracker.voters if not core.network.epoch(peer))
    return FailoverResult(_applied_foundings(core)[-1], _age_s(contact_at), absent)


async def preview(core: RaftCore, region: str, *, ignore_obstacles: bool) -> FailoverResult:
    """Return the result that a failover would have now. This does not wait for the lease. Raises
    MembershipError if the failover would be refused."""
    founders = _require_own_region(core, region)
    replies = await _until_safe(
        core, region, lambda: False, ignore_obstacles=ignore_obstacles, awaits_lease=False
    )
    best = max(replies.values(), key=lambda r: (r.generation, r.last_term, r.last_index))
    founding = FailoverRecord(_next_term(replies), founders, best.commit_index, best.last_index)
    absent = tuple(peer for peer in founders if peer not in replies)
    return FailoverResult(founding, _age_s(_last_contact_at(replies)), absent)


def _require_own_region(core: RaftCore, region: str) -> tuple[str, ...]:
    founders = core.regions.require_region(region)
    if core.config.node_id not in founders:
        raise MembershipError(
            "unsafe",
            f"the failover was not started, because this node is not in the region {region}: "
            "send the request to a member in that region",
        )
    return founders


def _last_contact_at(replies: Replies) -> float | None:
    silences_ms = [reply.silent_ms for reply in replies.values() if reply.has_heard_leader]
    return now() - min(silences_ms) / 1000 if silences_ms else None


def _age_s(at: float | None) -> float | None:
    return None if at is None else now() - at


def _ms_since(at: float) -> int:
    return round((now() - at) * 1000)


def _applied_foundings(core: RaftCore) -> tuple[FailoverRecord, ...]:
    return (core.member_tracker.at(core.engine.applied_index).layout or NO_LAYOUT).foundings


def _unfinished_error(reason: str) -> MembershipError:
    return MembershipError(
        "unknown",
        f"the failover was started and is not finished: {reason}. Run `quorate cluster failover` "
        "again",
    )


async def _until_safe(
    core: RaftCore,
    region: str,
    is_done: Callable[[], bool],
    *,
    ignore_obstacles: bool,
    awaits_lease: bool = True,
) -> Replies:
    """Wait until a founding may start, and return the replies of the region's members. The result
    is empty if a founding has succeeded in the meantime."""
    last_safe_at = now()
    deadline = last_safe_at + 2 * (DOUBT_S + core.regions.lease.period_ms / 1000)
    while True:
        replies = await _survey(core)
        if is_done():
            return {}
        founders = core.regions.require_region(region)
        region_replies = {peer: reply for peer, reply in replies.items() if peer in founders}
        reason = _refusal(core, region, replies, region_replies)
        if not reason and not ignore_obstacles:
            reason = _competing_failover_reason(region, region_replies) or _describe_blockers(
                region_replies
            )
        must_wait = awaits_lease and any(reply.must_wait for reply in region_replies.values())
        if not reason and not must_wait:
            return region_replies
        if not reason:  # One late reply during the wait for the lease must not end that wait.
            last_safe_at = now()
        if core.halted or now() > (last_safe_at + DOUBT_S if reason else deadline):
            reason = reason or (
                f"the region {region} still hears from the primary's leader at times, so a "
                "failover is not safe"
            )
            raise MembershipError("unsafe", reason)
        await asyncio.sleep(AGAIN_S)


async def _survey(core: RaftCore) -> Replies:
    """Return the replies of all members that answer in time, including this node."""
    regions = core.regions
    stamp_ms = regions.survey()

    def fresh() -> Replies:
        return {p: r for p, r in regions.replies.items() if r.survey.stamp_ms >= stamp_ms}

    await _until(
        lambda: set(filter(core.network.epoch, core.member_tracker.others)) <= {*fresh()},
        SURVEY_TIMEOUT_S,
    )
    return fresh() | {
        core.config.node_id: regions.survey_reply(MemberStatusRequest(stamp_ms, 0, 0))
    }


def _refusal(core: RaftCore, region: str, replies: Replies, region_replies: Replies) -> str:
    """Return why a failover would be unsafe, or ""."""
    founders, current = core.regions.layout.members_in(region), core.member_tracker.current
    quorum = majority(len(founders))
    if len(region_replies) < quorum:
        missing = ", ".join(peer for peer in founders if peer not in region_replies)
        return (
            f"only {len(region_replies)} of the {len(founders)} members of {region} answer, and a "
            f"failover needs {quorum}: start {missing}, or restore a backup"
        )
    if (
        sum(generation_of(reply.own_term) > reply.generation for reply in region_replies.values())
        >= quorum
    ):
        return ""  # An earlier failover has taken the region from the primary, and must finish.
    leader = core.engine.leader()
    if leader in founders:
        hint = "; if the lease has stopped it, run `quorate cluster lease off`"
        has_lease = bool(core.lease.period_ms)
        return f"{region} is the primary region already, and {leader} leads{hint * has_lease}"
    in_contact = sorted(
        peer for peer, reply in replies.items() if reply.silent_ms < RECENT_CONTACT_MS
    )
    voting = {p for p, r in replies.items() if generation_of(r.own_term) == current.generation}
    if in_contact or core.member_tracker.is_majority(voting):
        evidence = (
            f"{in_contact[0]} hears a leader" if in_contact else "a majority of the voters is up"
        )
        return (
            f"the primary still answers ({evidence}): use `quorate cluster switchover --to "
            f"{region}`, which loses nothing"
        )
    return ""


def _competing_failover_reason(region: str, region_replies: Replies) -> str:
    """Return why another region could fail over too, or "". The most complete log decides, because
    this node's own configuration may be out of date."""
    newest = max(region_replies.values(), key=lambda r: (r.generation, r.last_term, r.last_index))
    if (successor := newest.successor) in ("", region):
        return ""
    return (
        f"{successor} is the designated successor, so it could fail over too, or may have done so. "
        f"Run `quorate cluster failover --to {successor}` instead. If {successor} is lost, make "
        f"sure that the nodes of all regions except {region} are stopped, and pass --force. If two "
        "regions fail over, both run jobs until the network is back. The region that failed over "
        "first is then fenced, and its jobs must be recovered with `quorate cluster lost`"
    )


def _describe_blockers(region_replies: Replies) -> str:
    blockers = [
        f"{peer} {reply.obstacle}"
        for peer, reply in sorted(region_replies.items())
        if reply.obstacle
    ]
    return f"{'; '.join(blockers)}. Correct that, or fail over with --force" if blockers else ""


def _next_term(region_replies: Replies) -> int:
    first_term = (
        max(reply.generation for reply in region_replies.values()) + 1
    ) * TERMS_PER_GENERATION
    return max(first_term, *(reply.own_term + 1 for reply in region_replies.values()))


def _trigger_election(
    core: RaftCore, order: StartFailover, region_replies: Replies, *, by_commit: bool
) -> None:
    """Tell the member with the most complete log to start the failover election.

    After a change of leader, the log with the latest term may lack an entry that another member
    knows to be committed. That member then refuses its vote, so every second attempt chooses by the
    commit index.
    """

    def completeness(peer: str) -> tuple[int, int, int, int, str]:
        reply = region_replies[peer]
        commit = reply.commit_index if by_commit else 0
        return reply.generation, commit, reply.last_term, reply.last_index, peer

    best = max(region_replies, key=completeness)
    if best != core.config.node_id:
        core.send_queue.send(best, order)
    elif not core.halted:
        core.regions.start_failover_election(order)
        core.run_soon()


async def _until(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = now() + seconds
    while not condition():
        if now() > deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True
