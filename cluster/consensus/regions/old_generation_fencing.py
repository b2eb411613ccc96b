"""Announces failovers (foundings) to every peer, and stops a node that a failover has excluded from
the cluster.

The previous voters keep dialling the founders, which they still take for their learners. So they
hear of the founding as soon as the network allows. A node that is left behind passes the news on,
marks its data folder as fenced and stops. Its log is kept for `quorate cluster lost`.

Any other node of an earlier generation, such as a founder that was down or an empty node that
joins, moves to the new generation. So does a guest (see `RegionLayout`), which may hold the only
copy of the data with which it is to start another cluster.

With force, two regions can found the same generation. They meet, because each keeps dialling the
nodes that it left out. Both rivals then compute the same
`failover_precedence` from the same two histories, and the lesser one is fenced.
"""

import logging
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.members.regions_and_generations import (
    NO_LAYOUT,
    FailoverRecord,
    competing_failovers,
    failover_precedence,
)
from cluster.consensus.network.message_format import FailoverNotice

from .new_generation_election import failovers_after, would_lose_entries

logger = logging.getLogger("quorate.consensus.fencing")

COMPETING_FAILOVER_MESSAGE = (
    "another failover made %s the voters of a rival generation %d. Those nodes are being fenced. "
    "Recover their jobs with `quorate cluster lost`"
)
FENCED_MESSAGE = (
    "this node is fenced: a failover made {} the voters of generation {}, after log entry {}. "
    "Recover the jobs that only this node has with `quorate cluster lost --data {}`. Then move "
    "that folder away, start the node with --join, and add it with `quorate cluster add {} "
    "--learner`"
)


def fenced_text(founding: FailoverRecord, folder: object, node_id: str) -> str:
    founders = ", ".join(founding.founders)
    return FENCED_MESSAGE.format(founders, founding.generation, founding.cut, folder, node_id)


class GenerationFencing(RaftComponent):
    """Announces committed failovers to peers, and stops this node, with `fail(reason)`, if an
    announced failover has excluded it.
    """

    def __init__(self, dependencies: RaftDependencies, fail: Callable[[str], None]) -> None:
        super().__init__(dependencies)
        self._fail = fail
        self._connected: set[str] = set()  # This includes nodes that are no longer members.
        self._announced: tuple[FailoverRecord, ...] = ()
        self.mark_folder: Callable[[FailoverRecord, str], None] = lambda founding, reason: None

    def peer_connected(self, peer: str) -> None:
        self._connected = {peer, *filter(self._network.epoch, self._connected)}
        if self._announced:
            self._send_queue.send(peer, FailoverNotice(self._announced))

    def announce(self) -> None:
        """Tell all peers about a failover that has been committed since the last call."""
        layout = self._member_tracker.at(self._engine.applied_index).layout or NO_LAYOUT
        if layout.foundings != self._announced:
            self._announced = layout.foundings
            self._notify_all(FailoverNotice(layout.foundings))

    def _notify_all(self, message: FailoverNotice) -> None:
        for peer in sorted(self._connected):
            self._send_queue.send(peer, message)

    def on_founded(self, peer: str, message: FailoverNotice) -> None:
        node_id, current, engine = self._config.node_id, self._member_tracker.current, self._engine
        history = (current.layout or NO_LAYOUT).foundings
        if rivals := competing_failovers(history, message.foundings):
            own, theirs = rivals
            if failover_precedence(history, own) < failover_precedence(message.foundings, theirs):
                self._fence(theirs, message)
            else:
                logger.warning(
                    COMPETING_FAILOVER_MESSAGE, ", ".join(theirs.founders), theirs.generation
                )
            return
        newer_foundings = failovers_after(current, message.foundings)
        if not newer_foundings:
            return
        if node_id in (current.layout or NO_LAYOUT).guests and node_id not in current.voters:
            # A guest with committed entries that were given up cannot follow the new generation.
            # It keeps running, because those entries may tell it to start its own cluster.
            commit = engine.commit_index
            can_follow = newer_foundings[0].inherits(commit, self._journal.term_at(commit) or 0)
            if can_follow and engine.term < newer_foundings[-1].term:
                engine.adopt_term(newer_foundings[-1].term)
            return
        # A node that joined later and is replaying the old log does not find its folder there.
        was_member = current.has_bound(node_id, self._network.folder(node_id))
        is_left_out = was_member and any(node_id not in each.founders for each in newer_foundings)
        if is_left_out or would_lose_entries(
            self._journal, engine.commit_index, newer_foundings[0]
        ):
            self._fence(newer_foundings[0], message)
        elif engine.term < newer_foundings[-1].term:
            engine.adopt_term(newer_foundings[-1].term)

    def _fence(self, founding: FailoverRecord, announcement: FailoverNotice) -> None:
        reason = fenced_text(founding, self._config.data_dir, self._config.node_id)
        self.mark_folder(founding, reason)
        self._notify_all(announcement)
        self._fail(reason)
