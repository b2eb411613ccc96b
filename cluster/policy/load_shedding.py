"""Load shedding: an overloaded cluster gives up work in stages, the least urgent first.

Load is measured by how long commands wait for their log entry, because all work passes through the
log. The stage changes one step at a time, and only after the wait has stayed long or short for a
while. This hysteresis ignores bursts and prevents oscillation.
"""

from cluster.utils.node_warning import NodeWarning
from quorate.wire.load_shedding import STAGE_MAX

STAGES = (
    "everything runs",
    "jobs of priority 8 to 10 do not start",
    "queries of finished jobs are slowed down",
    "new jobs are refused",
)
HELD_PRIORITY_MIN = 8  # the most urgent priority that is held back
STAGE_ENTER_S, STAGE_EXIT_S = 3.0, 5.0  # how long the load must persist to enter or leave a stage
STAGE_EXIT_FRACTION = 0.5  # A stage is left below this fraction of the wait that triggers it.
QUERY_DELAY_STAGE, QUERY_DELAY_S = 2, 0.5  # from this stage on, each query is delayed by this time
RETRY_MIN_S, RETRY_MAX_S = 5, 60


class LoadShedder:
    """Tracks the current load-shedding stage.

    A wait of `wait_s` leads to the first stage, twice that to the second, and so on. 0 disables the
    measurement. `forced` is a stage set by an operator, and overrides the measured one.
    """

    def __init__(self, wait_s: float) -> None:
        self.forced: int | None = None
        self._threshold_s = wait_s
        self._measured_stage = 0
        self._high_since_s: float | None = None
        self._low_since_s = 0.0
        self._waited_s = 0.0

    @property
    def stage(self) -> int:
        return self._measured_stage if self.forced is None else self.forced

    @property
    def waited_s(self) -> float:
        """How long the last command waited."""
        return self._waited_s

    @property
    def retry_after_s(self) -> int:
        """The Retry-After for refused jobs. No stage can be left sooner."""
        return min(max(round(STAGE_EXIT_S + self._waited_s), RETRY_MIN_S), RETRY_MAX_S)

    def note(self, waited_s: float, now_s: float) -> bool:
        """Record how long a command waited. Return whether the stage has changed."""
        self._waited_s = waited_s
        if not self._threshold_s:
            return False
        if waited_s >= self._threshold_s * (self._measured_stage + 1):
            self._low_since_s = now_s
            if self._high_since_s is None:
                self._high_since_s = now_s
            if now_s - self._high_since_s >= STAGE_ENTER_S and self._measured_stage < STAGE_MAX:
                self._measured_stage += 1
                self._high_since_s = now_s
                return True
            return False
        self._high_since_s = None
        if waited_s > self._threshold_s * self._measured_stage * STAGE_EXIT_FRACTION:
            self._low_since_s = now_s
        elif self._measured_stage and now_s - self._low_since_s >= STAGE_EXIT_S:
            self._measured_stage -= 1
            self._low_since_s = now_s
            return True
        return False

    def warnings(self) -> list[NodeWarning]:
        """Return the warning for operators while load is being shed."""
        measures = "; ".join(STAGES[1 : self.stage + 1])
        return (
            [NodeWarning("overload", f"the cluster is overloaded and sheds load: {measures}")]
            if self.stage
            else []
        )

    def clear(self) -> None:
        """Reset the stage when this node stops leading."""
        self.forced, self._measured_stage, self._high_since_s = None, 0, None
