"""Whether a restored cluster has as many jobs as it must, whatever the live one did meanwhile.

How many jobs came and ended since the cluster began is part of the state that a backup holds. So
the restored cluster is held against its own books, and no count against one of another moment.
"""

from __future__ import annotations

from . import criteria
from .criteria import Criterion
from .jobs import Counts


def judged(before: Counts, later: Counts, restored: Counts) -> list[Criterion]:
    """`before` and `later`: the live cluster before and after the moment that was restored."""
    # No job is ever astray; a cluster whose books were off before keeps that difference.
    live = restored.unended - before.astray
    dead = restored.buried
    return [
        criteria.between("live jobs of the cluster, restored", live, live, restored.present),
        # Of those that somebody purged between the two looks, any number may still be there.
        criteria.between(
            "dead letters of the cluster, restored",
            dead - later.purged,
            dead - before.purged,
            restored.dead_letters,
        ),
    ]
