"""A discrete-time simulation that predicts when waiting work will start and finish.

`run` takes a `ModelInput` (the input) and returns an `Answer`. The model tracks each `Kind` of job
in bulk instead of single jobs, so a million jobs cost no more than a thousand.
"""

from .model_input import ENDLESS, JobCohort, Kind, Limit, ModelInput, Part, Pool, Running, Share
from .simulation import Answer, QueueProjection, run

__all__ = [
    "ENDLESS",
    "Answer",
    "JobCohort",
    "Kind",
    "Limit",
    "ModelInput",
    "Part",
    "Pool",
    "QueueProjection",
    "Running",
    "Share",
    "run",
]  # fmt: skip
