"""The exceptions of a worker that could not shut down gracefully."""

from __future__ import annotations

from ..errors import QuorateError


class WorkerAborted(QuorateError):
    """A second signal or `abort` ended the worker without a graceful shutdown."""

    code = "worker_aborted"


class ResultsUndelivered(QuorateError):
    """The worker has shut down, but no node acknowledged its last results. Those jobs run again."""

    code = "results_undelivered"
