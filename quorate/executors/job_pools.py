"""The process pools that a job has created, and the way to end each kind.

A pool may be meant for later jobs too. So it belongs to its creator only once that job has entered
it with `with`, or has closed it. The pools have no public names for their workers and open results.
"""

from __future__ import annotations

from concurrent.futures import Executor
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .job_processes import Child


class JobPool:
    """A `multiprocessing.Pool` or a `ProcessPoolExecutor`."""

    def __init__(self, pool: Any) -> None:
        self.key = id(pool)
        self.is_entered = False
        self.is_closed = False
        self._is_ended = False
        self._is_executor = isinstance(pool, Executor)
        self._pool = pool
        # A live view, because an executor forgets its workers when it is shut down.
        self._processes = pool._processes.values() if self._is_executor else pool._pool

    @property
    def is_own(self) -> bool:
        return self.is_entered or self.is_closed

    def workers(self) -> list[Child]:
        return [popen for each in [*self._processes] if (popen := each._popen) is not None]

    def end(self) -> None:
        """Ends the workers, and wakes the threads that wait for their results. It may block."""
        if self._is_executor:  # An executor fails its futures when a worker dies.
            for worker in self.workers():
                worker.kill()
        elif not self._is_ended:  # A `Pool` would replace a killed worker, and wait forever.
            self._is_ended = True
            self._pool.terminate()
            _fail_results(self._pool)


def _fail_results(pool: Any) -> None:
    error = RuntimeError("the pool was terminated, because its job has to end")
    for result in [*pool._cache.values()]:
        for _ in range(getattr(result, "_number_left", 1)):  # A map waits for every chunk.
            result._set(getattr(result, "_index", 0), (False, error))
