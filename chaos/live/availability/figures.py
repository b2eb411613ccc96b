"""The figures of one fault, over all its repetitions."""

import math
from collections.abc import Sequence

from msgspec import Struct, field

QUANTILES = (0.5, 0.9, 1.0)


class Outage(Struct):
    """One repetition: the longest gaps between accepted submissions and between job starts, from
    the start of the fault until the cluster has recovered."""

    submissions_ms: float
    starts_ms: float


class Measured(Struct):
    """All repetitions of one fault. `load` is the machine's load average before and after."""

    fault: str
    about: str
    rate: float
    outages: list[Outage]
    acknowledged: int
    lost: int
    doubled: int
    ran_again: int
    repeated: int
    at: str = ""
    commit: str = ""
    load: list[float] = field(default_factory=list)


def quantile(values: Sequence[float], share: float) -> float:
    """Uses the nearest-rank method."""
    return sorted(values)[max(math.ceil(share * len(values)), 1) - 1]
