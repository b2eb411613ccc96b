"""A discrete-time simulation that predicts when waiting work will start and finish.

`run` takes an `Outlook` (the input) and returns an `Answer`. The model tracks each `Kind` of job in
bulk instead of single jobs, so a million jobs cost no more than a thousand.
"""

from .model_input import ENDLESS, Kind, Limit, Lot, Outlook, Part, Pool, Running, Share
from .simulation import Answer, QueueProjection, run

__all__ = [
    "ENDLESS", "Answer", "Kind", "Limit", "Lot", "Outlook", "Part", "Pool", "QueueProjection",
    "Running", "Share", "run",
]  # fmt: skip
