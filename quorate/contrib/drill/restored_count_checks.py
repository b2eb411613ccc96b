"""Checks the job counts of a restored cluster, regardless of what the live one did meanwhile.

A backup includes the totals of submitted and ended jobs. The restored cluster is compared with its
own totals, so counts from different times are never compared.
"""

from __future__ import annotations

from . import criteria
from .criteria import Criterion
from .drill_job_helpers import Counts


def judged(before: Counts, later: Counts, restored: Counts) -> list[Criterion]:
    """Returns the criteria for live jobs and dead letters. `before` and `later` are the live
    cluster's counts before and after the restore point."""
    # `astray` should be 0. If the totals were already off, the restored ones are off by as much.
    live = restored.unended - before.astray
    dead = restored.buried
    return [
        criteria.between("live jobs of the cluster, restored", live, live, restored.present),
        # Dead letters purged between the two readings may or may not be in the backup.
        criteria.between(
            "dead letters of the cluster, restored",
            dead - later.purged,
            dead - before.purged,
            restored.dead_letters,
        ),
    ]
