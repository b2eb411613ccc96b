"""The aims for the workloads that users wait for most. A missed aim does not fail a run."""

from dataclasses import dataclass
from statistics import median

from bench.breadth.figures import Figures, ratios

BASELINE = "baseline"  # As a reference, it means the same row on the baseline.
MODEL_KINDS = {
    "model": "pydantic model",
    "unset": "pydantic model with an unset default",
    "dataclass": "dataclass",
}
WAYS_TO_READ = {"turn": "in turn", "gather": "with `gather`", "parent": "in a parent job"}


@dataclass(frozen=True)
class Aim:
    """The highest cost of a row: in ms, or as a ratio to the row `reference`."""

    title: str
    row: str
    limit: float
    reference: str = ""

    def figure(self, own: Figures, baseline: Figures) -> float | None:
        if not self.reference:
            return own.cost(self.row)
        is_to_baseline = self.reference == BASELINE
        others = baseline.rounds(self.row) if is_to_baseline else own.rounds(self.reference)
        by_round = ratios(own.rounds(self.row), others)
        return median(by_round) if by_round else None


AIMS = (
    *(
        Aim(f"sending one {title}, ms", f"values.send-{kind}/2800/async/no-server", 0.004)
        for kind, title in MODEL_KINDS.items()
    ),
    *(
        Aim(
            f"a job with 2,800 of them, to the same with dicts: {title}",
            f"values.job-{kind}/2800/async/one-node",
            3,
            "values.job-dict/2800/async/one-node",
        )
        for kind, title in MODEL_KINDS.items()
    ),
    *(
        Aim(f"a result of a batch, {title}, ms", f"results.{way}/2000/async/one-node", 0.2)
        for way, title in WAYS_TO_READ.items()
    ),
    Aim(
        "starting a pool of 8 processes, to Celery's prefork pool",
        "pool.start/8/cli/one-node",
        1.0,
        "pool.start/8/celery/redis",
    ),
    Aim(
        "a job with `--process-jobs-max 100`, to Celery",
        "pool.replacing/100/cli/one-node",
        0.5,
        "pool.replacing/100/celery/redis",
    ),
    Aim(
        "a test with one job under `eager`, to the baseline (the aim is for 0.7.0)",
        "testing.eager/1/blocking/no-server",
        0.5,
        BASELINE,
    ),
    *(
        Aim(
            f"the node's calls for {title} under a declared key limit, to an operator's limit",
            f"limits.calls/{size}/async/declared-limit",
            1.2,
            f"limits.calls/{size}/async/operator-limit",
        )
        for size, title in {1: "a single job", 500: "a job of a batch"}.items()
    ),
)
