"""The pools that a job uses, its calls in them, and the way to end each kind.

A pool may be meant for later jobs too, even if a job has entered it with an `ExitStack`. So it
belongs to its creator only once that job closes it. A stopped job may be waiting for a result, and
must be woken to get that far. The pools have no public names for their workers and open results.
"""

from concurrent.futures import Executor, Future
from threading import Condition
from typing import Any
from weakref import WeakSet
lazy from multiprocessing.popen_fork import Popen as Forked


class JobPool:
    """One job's use of a `multiprocessing.Pool`, a `ThreadPool` or a `ProcessPoolExecutor`."""

    def __init__(self, pool: Any) -> None:
        self.is_created = False  # by this job
        self.is_own = False  # No other job needs it, so it may be ended.
        self._is_ended = False
        self._is_executor = isinstance(pool, Executor)
        self._pool = pool
        # A live view, because an executor forgets its workers when it is shut down.
        self._workers = pool._processes.values() if self._is_executor else pool._pool
        self._calls: WeakSet[Any] = WeakSet()  # The pool keeps the unfinished ones alive.

    def add_call(self, call: Any) -> None:
        """Records a future, or a result of a `Pool`."""
        self._calls.add(call)

    def processes(self) -> list[Forked]:
        return [popen for each in [*self._workers] if (popen := getattr(each, "_popen", None))]

    def open_calls(self) -> list[Any]:
        """Returns the job's calls that have no result yet."""
        if self._is_executor:
            futures = (item.future for item in [*self._pool._pending_work_items.values()])
            return [each for each in futures if each in self._calls and not each.done()]
        return [each for each in [*self._pool._cache.values()] if each in self._calls]

    def is_busy(self) -> bool:
        """Returns whether a call of the job may still run."""
        if self._is_ended or getattr(self._pool, "_state", None) == "TERMINATE":
            return any(each.is_alive() for each in [*self._workers])  # Threads finish their calls.
        return bool(self.open_calls())

    def cancel_calls(self) -> None:
        """Cancels the calls that have not started. A `Pool` cannot do that."""
        if self._is_executor and not self.is_own:
            for future in self.open_calls():
                future.cancel()

    def wake_waiters(self) -> None:
        """Ends the waits for the job's calls, as a timeout would. The calls keep running."""
        for call in self.open_calls():
            for condition in _conditions(call):
                with condition:
                    condition.notify_all()

    def end(self) -> None:
        """Ends the workers, and wakes the threads that wait for their results. It may block."""
        was_ended, self._is_ended = self._is_ended, True
        if self._is_executor:  # An executor fails its futures when a worker dies.
            for process in self.processes():
                process.kill()
        elif not was_ended:  # A `Pool` would replace a killed worker, and wait forever.
            self._pool.terminate()
            _fail_results(self._pool)


def _conditions(call: Any) -> list[Condition]:
    """Returns the conditions on which a thread can wait for this call."""
    if isinstance(call, Future):  # Its `_waiters` belong to `wait` and `as_completed`.
        events: list[Any] = [each.event for each in [*call._waiters]]
        return [call._condition, *(each._cond for each in events)]
    return [getattr(call, "_event", call)._cond]  # The iterator of `imap` has no event.


def _fail_results(pool: Any) -> None:
    error = RuntimeError("the pool was terminated, because its job has to end")
    for result in [*pool._cache.values()]:
        for _ in range(getattr(result, "_number_left", 1)):  # A map waits for every chunk.
            result._set(getattr(result, "_index", 0), (False, error))
