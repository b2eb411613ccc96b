"""Checks job outcomes by counting, for loads that are too large to check job by job."""

import bisect
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from chaos.live.clients.request_log import Told


def outcome(told: Told, completed: int) -> tuple[int, int, int]:
    """Returns how many jobs were lost, duplicated and rerun, from acknowledgements, workers' runs
    and the cluster's count. Every request was eventually answered, so all job ids are known."""
    ids = [job_id for one in told.submissions for job_id in one.ids]
    ended = Counter(run.job_id for run in told.runs if run.outcome == "completes")
    begun = Counter((run.job_id, run.attempt) for run in told.runs)
    lost = len({job_id for job_id in ids if job_id not in ended}) + max(len(ids) - completed, 0)
    twice = len(ids) - len(set(ids)) + sum(count - 1 for count in begun.values())
    return lost, twice + max(completed - len(ids), 0), sum(ended.values()) - len(ended)


def silence_ms(moments_s: Sequence[float], from_s: float, until_s: float) -> float:
    """Returns the longest gap between events in the window. `moments_s` must be sorted."""
    first = bisect.bisect_right(moments_s, from_s)
    inside = moments_s[first : bisect.bisect_left(moments_s, until_s)]
    return max(b - a for a, b in pairwise([from_s, *inside, until_s])) * 1000
