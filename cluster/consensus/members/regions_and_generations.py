"""The part of a Raft configuration that describes regions, and the generations of a cluster.

A cluster starts in generation 0. Each forced failover *founds* the next generation: some members
become the only voters, without the consent of the previous voters. The log continues, but the
previous voters may have a longer one, so the two groups must never exchange Raft messages again.

The generation is therefore the high part of the Raft term. This has three consequences:

* A member that has voted for a founding rejects the previous leader, also after a restart.
* No entry of the new generation has the same index and term as an entry that was lost.
* A node drops the messages of a later generation, because their terms leap further than
  `TERM_JUMP_MAX`. Only the founding vote and `regions/old_generation_fencing.py` move it to that
  generation.
"""

from typing import Annotated

import msgspec

TERMS_PER_GENERATION = 10**10
TERM_MAX = 1 << 52  # The most for a founding. Terms then stay within JavaScript's integers.
FOUNDING_HISTORY_MAX = 32


def generation_of(term: int) -> int:
    return term // TERMS_PER_GENERATION


class FailoverRecord(msgspec.Struct, frozen=True, array_like=True):
    """The record of a failover, which starts (founds) a new generation. The generation inherits the
    log of the candidate (the founder) up to the index `cut`.

    The founder knew that the entries up to `committed` were committed. `tail` identifies the later
    ones: it has a (first index, term) pair for each of their terms. If there are none, it has the
    index and term of the entry at the cut.

    The operator `by` asked for it at the wall-clock time `at_ms`. `rank` is 0 if the founders were
    the designated successor. Otherwise another region may found the same generation, and `rank` is
    the position of the founders' region among all regions, counted from 1.
    """

    term: Annotated[int, msgspec.Meta(ge=0, le=TERM_MAX)]
    founders: tuple[str, ...]
    committed: int
    cut: int
    tail: tuple[tuple[int, int], ...] = ()
    at_ms: int = 0
    by: str = ""
    rank: int = 0

    @property
    def generation(self) -> int:
        return generation_of(self.term)

    def inherits(self, index: int, term: int) -> bool:
        """Return whether this failover kept an entry that was committed in the previous generation,
        or in a region that failed over at the same time (a rival).
        """
        if generation_of(term) >= self.generation:
            return False
        if index <= self.committed:
            return True
        terms = [tail_term for first_index, tail_term in self.tail if first_index <= index]
        return index <= self.cut and terms[-1:] == [term]

    def ends_in(self, term: int) -> bool:
        """Return whether the last entry that the failover kept has this term. Always True after a
        restore, which does not record the term.
        """
        return not self.tail or self.tail[-1][1] == term

    def is_rival_of(self, other: FailoverRecord) -> bool:
        """Return whether this and `other` are competing failovers of two regions to the same
        generation. Two attempts of one region are no rivals, because Raft commits only one of them.
        """
        return self.generation == other.generation and not {*self.founders} & {*other.founders}


def competing_failovers(
    own: tuple[FailoverRecord, ...], theirs: tuple[FailoverRecord, ...]
) -> tuple[FailoverRecord, FailoverRecord] | None:
    """Return the first pair of competing failovers in two nodes' failover histories, or None."""
    return next(((one, other) for one in own for other in theirs if one.is_rival_of(other)), None)


def failover_precedence(
    history: tuple[FailoverRecord, ...], rival: FailoverRecord
) -> tuple[int, int, tuple[str, ...]]:
    """Return the sort key that decides which of two regions survives if both have failed over. The
    greater key wins, because clients never return to a lower generation, and the later failover has
    issued the larger fencing tokens.
    """
    return history[-1].generation, rival.at_ms, rival.founders


class RegionLayout(msgspec.Struct, frozen=True, array_like=True):
    """The replicated facts about regions.

    `regions` has a (member id, region) pair for each member that has a region and has caught up
    once. `moving_to` is the target of a switchover in progress. `lease_ms` is 0 without a lease.
    `foundings` are oldest first. `successor` is the only region that may fail over without force;
    it is "" while the cluster has one region. `possible_rivals` are the nodes that a failover left
    out. All members keep dialling them, to find a rival generation or a new, empty cluster there.

    `guests` are learners that copy the log in order to start another cluster. A guest belongs to no
    region, so it counts for no lease, switchover or failover. It stays a learner after a failover.
    """

    regions: tuple[tuple[str, str], ...] = ()
    moving_to: str = ""
    lease_ms: int = 0
    foundings: tuple[FailoverRecord, ...] = ()
    successor: str = ""
    possible_rivals: tuple[str, ...] = ()
    guests: tuple[str, ...] = ()

    @property
    def generation(self) -> int:
        return self.foundings[-1].generation if self.foundings else 0

    @property
    def failover_rank(self) -> int:
        """The `rank` of the latest failover, or 0 if there was none."""
        return self.foundings[-1].rank if self.foundings else 0

    def describe_failovers_after(self, term: int) -> list[tuple[str, str]]:
        """Return the operator and a description of each failover since the generation of `term`,
        for the audit trail."""
        return [
            (failover.by, self._describe(failover))
            for failover in self.foundings
            if failover.by and failover.generation > generation_of(term)
        ]

    def _describe(self, failover: FailoverRecord) -> str:
        region = self.region_of(failover.founders[0])
        forced = ", not the designated successor" if failover.rank else ""
        position = f"generation {failover.generation}, after log entry {failover.cut}"
        return f"to {region}{forced}: {position}"

    @property
    def names(self) -> list[str]:
        return sorted({region for _, region in self.regions})

    def region_of(self, node_id: str) -> str:
        return next((region for member, region in self.regions if member == node_id), "")

    def members_in(self, region: str) -> tuple[str, ...]:
        return tuple(member for member, member_region in self.regions if member_region == region)


NO_LAYOUT = RegionLayout()
