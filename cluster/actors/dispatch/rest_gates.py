"""The gates that keep a task's jobs from the workers that rest from it.

`WorkerRests` decides who rests. This module holds its decisions as sets of workers, which is the
form in which the dispatcher and `why` ask for them.
"""

from dataclasses import dataclass

from cluster.machine.stored.workers.tables.worker_sets import Workers


@dataclass(slots=True)
class Hold:
    """The `workers` rest only from those jobs that one of the `peers` fits."""

    workers: Workers = 0
    peers: Workers = 0


@dataclass(slots=True)
class RestGate:
    """The workers that rest from one queue and task."""

    witnessed: Hold  # The peers have completed the task.
    slowed: Hold  # The peers are running the task.
    probing: Workers = 0  # Their pause is over, so each may take one job that has not failed on it.

    @property
    def workers(self) -> Workers:
        return self.witnessed.workers | self.slowed.workers

    def resting(self, suitable: Workers) -> Workers:
        """Return the workers that rest from a job, given all workers that the job fits."""
        workers = 0
        for hold in (self.witnessed, self.slowed):
            if hold.peers & suitable:
                workers |= hold.workers
        return workers & suitable

    def remove(self, workers: Workers) -> None:
        self.probing &= ~workers
        for hold in (self.witnessed, self.slowed):
            hold.workers &= ~workers
            hold.peers &= ~workers


class RestGates(dict[tuple[str, str], RestGate]):
    """The gates by queue and task. `workers` includes all workers that rest from any task."""

    def __init__(self) -> None:
        self.workers: Workers = 0
        # The peers of all gates that are taking jobs, unless they rest themselves.
        self.peers: Workers = 0
        # By queue and task, the resting workers that have completed it during their rest.
        self.proven: dict[tuple[str, str], Workers] = {}
        self.probing_others: Workers = 0  # Each may take one job of a task that it has not proven.

    def put(self, lane: tuple[str, str], gate: RestGate) -> None:
        """Replace a gate. Call `recount` after a series of changes."""
        if gate.workers:
            self[lane] = gate
        else:
            self.pop(lane, None)

    def workers_of(self, lane: tuple[str, str]) -> Workers:
        return self[lane].workers if lane in self else 0

    def _unproven(self, lane: tuple[str, str]) -> Workers:
        return self.workers & ~self.workers_of(lane) & ~self.proven.get(lane, 0)

    def resting(self, lane: tuple[str, str], suitable: Workers) -> Workers:
        """Return the workers that get a job only as a probe, given all workers that it fits."""
        workers = self[lane].resting(suitable) if lane in self else 0
        if suitable & self.peers:
            workers |= suitable & self._unproven(lane)
        return workers

    def probing(self, lane: tuple[str, str]) -> Workers:
        """Return the workers that may take a probe of the task now."""
        workers = self[lane].probing if lane in self else 0
        return workers | (self.probing_others & self._unproven(lane))

    def recount(self) -> None:
        self.workers = self.peers = 0
        for gate in self.values():
            self.workers |= gate.workers
            self.peers |= gate.witnessed.peers | gate.slowed.peers
        self.peers &= ~self.workers

    def remove(self, workers: Workers) -> None:
        """Forget workers that have left the index, because others will get their bits."""
        self.workers &= ~workers
        self.peers &= ~workers
        self.probing_others &= ~workers
        for lane in self.proven:
            self.proven[lane] &= ~workers
        for gate in self.values():
            gate.remove(workers)
