"""The results of tasks: `AsyncResult`, `GroupResult`, and `EagerResult` for tasks that ran eagerly.

A result asks the cluster through `state_lookup.py`. As in Celery, an unknown task id is PENDING.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

from . import states
from .canvas import NO_STAMPS
from .exceptions import ChordError, TimeoutError
from .unsupported_attribute import UnsupportedAttribute

if TYPE_CHECKING:
    from .app import Celery
    from .state_lookup import ObservedState

logger = logging.getLogger("quorate.celery")


class ResultBase:
    """The base class of single results and result sets."""

    parent: Any = None
    id: str

    backend = UnsupportedAttribute("use the methods of the result, or quorate.Client")

    def ready(self) -> bool:
        raise NotImplementedError

    def get(self, timeout: float | None = None, propagate: bool = True, **more: Any) -> Any:
        raise NotImplementedError

    def _error_to_raise(self, error: BaseException) -> BaseException:
        """Returns the exception to raise for this result. As in Celery, a result that knows the
        header of its chord raises the header's error."""
        is_header_error = isinstance(error, ChordError) and self.parent is not None
        return (error.__cause__ or error) if is_header_error else error

    def as_tuple(self) -> Any:
        raise NotImplementedError

    def __json__(self) -> Any:
        """Returns the JSON form of this result, so that a task can return it. The caller restores
        it with `result_from_tuple`."""
        return self.as_tuple()

    def revoke_by_stamped_headers(self, *args: Any, **more: Any) -> None:
        raise NotImplementedError(NO_STAMPS)


class AsyncResult(ResultBase):
    """The result of one task. `job_id` is the id of the job submitted for the task, if it
    is known.
    """

    args = UnsupportedAttribute("use self.request.args inside the task")
    kwargs = UnsupportedAttribute("use self.request.kwargs inside the task")
    retries = UnsupportedAttribute("use self.request.retries inside the task")

    def __init__(
        self,
        id: str,
        backend: Any = None,
        task_name: str | None = None,
        app: Celery | None = None,
        parent: Any = None,
        *,
        job_id: str | None = None,
        ignored: bool = False,
    ) -> None:
        if id is None:
            raise ValueError(f"AsyncResult requires valid id, not {type(id)}")
        from .app import current_application

        self.id = str(id)
        self.app = app or current_application()
        self.parent = parent
        self.ignored = ignored
        self.children: list[Any] = []
        self._job_id = job_id

    @property
    def task_id(self) -> str:
        return self.id

    def __str__(self) -> str:
        return self.id

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.id}>"

    def __hash__(self) -> int:
        return hash(self.id)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, AsyncResult):
            return other.id == self.id
        return other == self.id if isinstance(other, str) else NotImplemented

    def __reduce__(self) -> Any:
        return AsyncResult, (self.id,)

    def as_tuple(self) -> Any:
        return (self.id, self.parent and self.parent.as_tuple()), None

    def as_list(self) -> list[str]:
        return [self.id, *(self.parent.as_list() if self.parent else ())]

    @cached_property
    def _lookup(self) -> Any:
        from .state_lookup import Lookup

        return Lookup(self.app, self.id, self._job_id)

    def _observed_state(self) -> ObservedState:
        found: ObservedState = self._lookup.now()
        return found

    @property
    def state(self) -> str:
        """PENDING, STARTED, RETRY, SUCCESS, FAILURE, REVOKED, or the task's custom state."""
        return self._observed_state().state

    status = state

    @property
    def result(self) -> Any:
        """The task's return value or exception, or the `meta` of its custom state."""
        return self._observed_state().value()

    info = result

    def ready(self) -> bool:
        return self.state in states.READY_STATES

    def successful(self) -> bool:
        return self.state == states.SUCCESS

    def failed(self) -> bool:
        return self.state == states.FAILURE

    @property
    def traceback(self) -> str | None:
        """The traceback of a failed task, taken from the log of its job."""
        text: str | None = self._lookup.traceback()
        return text

    @property
    def name(self) -> str | None:
        return self._observed_state().name or None

    @property
    def worker(self) -> str | None:
        return self._observed_state().worker

    @property
    def queue(self) -> str | None:
        return self._observed_state().queue

    @property
    def date_done(self) -> Any:
        return self._observed_state().finished_at

    def get(
        self,
        timeout: float | None = None,
        propagate: bool = True,
        callback: Callable[[str, Any], Any] | None = None,
        **more: Any,
    ) -> Any:
        """Waits for the task to finish and returns its result.

        Raises the task's exception unless `propagate` is false, and TimeoutError after `timeout`
        seconds. Celery's other arguments, which control polling, are ignored.
        """
        if self.ignored:
            return None
        observed: ObservedState | None = self._lookup.end(timeout)
        if observed is None:
            raise TimeoutError("The operation timed out.")
        value = observed.value()
        if propagate and observed.state in states.PROPAGATE_STATES:
            raise self._error_to_raise(value)
        if callback is not None:
            callback(self.id, value)
        return value

    wait = get

    def maybe_throw(self, propagate: bool = True, callback: Any = None) -> Any:
        """Raises the task's exception if it has failed, or returns its current result."""
        observed = self._observed_state()
        if propagate and observed.state in states.PROPAGATE_STATES:
            raise observed.value()
        return observed.value()

    maybe_reraise = maybe_throw

    def revoke(
        self,
        connection: Any = None,
        terminate: bool = False,
        signal: Any = None,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Keeps the task from starting or retrying. `terminate` also stops a running task."""
        self._lookup.revoke(terminate=terminate)

    def forget(self) -> None:
        """Makes a finished task PENDING again. Its job stays in the cluster's history."""
        self._lookup.forget()
        if self.parent is not None:
            self.parent.forget()

    def get_leaf(self) -> Any:
        return self.children[-1].get_leaf() if self.children else self.get()

    def collect(self, **options: Any) -> Iterator[tuple[Any, Any]]:
        """Yields this result with its value, and then the results of the later steps."""
        yield self, self.get(**options)
        for child in self.children:
            yield from child.collect(**options)


class ResultSet(ResultBase):
    """An ordered collection of results."""

    def __init__(self, results: Iterable[Any], app: Celery | None = None, **more: Any) -> None:
        self.results: list[Any] = list(results)
        self.app = app

    def __iter__(self) -> Iterator[Any]:
        return iter(self.results)

    def __len__(self) -> int:
        return len(self.results)

    def __getitem__(self, index: int) -> Any:
        return self.results[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ResultSet) and other.results == self.results

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: [{', '.join(str(each.id) for each in self.results)}]>"

    def add(self, result: Any) -> None:
        if result not in self.results:
            self.results.append(result)

    def ready(self) -> bool:
        return all(each.ready() for each in self.results)

    def successful(self) -> bool:
        return all(each.successful() for each in self.results)

    def failed(self) -> bool:
        return any(each.failed() for each in self.results)

    def waiting(self) -> bool:
        return any(not each.ready() for each in self.results)

    def completed_count(self) -> int:
        return sum(each.successful() for each in self.results)

    def forget(self) -> None:
        for each in self.results:
            each.forget()

    def as_tuple(self) -> Any:
        return (None, None), [each.as_tuple() for each in self.results]

    def revoke(self, connection: Any = None, terminate: bool = False, **more: Any) -> None:
        for each in self.results:
            each.revoke(terminate=terminate)

    def get(
        self,
        timeout: float | None = None,
        propagate: bool = True,
        callback: Any = None,
        **more: Any,
    ) -> list[Any]:
        """Waits for all tasks and returns their results, in the order of the set."""
        from .state_lookup import Countdown, wait_for_all

        countdown, values = Countdown(timeout), []
        if propagate:
            wait_for_all([each._lookup for each in self._remote_results()], countdown)
        try:
            for each in self.results:
                values.append(
                    each.get(countdown.remaining(), propagate=propagate, callback=callback)
                )
        except ChordError as error:
            raised = self._error_to_raise(error)
            raise raised from raised.__cause__
        return values

    join = get
    join_native = get

    def _remote_results(self) -> Iterator[Any]:
        """Yields the results at any depth that have to be fetched from the cluster."""
        for each in self.results:
            if isinstance(each, ResultSet):
                yield from each._remote_results()
            elif type(each) is AsyncResult and not each.ignored:
                yield each

    def iterate(self, **options: Any) -> Iterator[Any]:
        for each in self.results:
            yield each.get(**options)


class GroupResult(ResultSet):
    """The results of a group. After `save()`, `restore()` finds them by the group's id."""

    _default_app: Celery | None = None  # Set in the subclass `app.GroupResult`.

    def __init__(
        self,
        id: str | None = None,
        results: Iterable[Any] = (),
        parent: Any = None,
        app: Celery | None = None,
        **more: Any,
    ) -> None:
        super().__init__(results, app or self._default_app)
        self.id = id or ""
        self.parent = parent

    def __repr__(self) -> str:
        return f"<GroupResult: {self.id} [{', '.join(str(each.id) for each in self.results)}]>"

    @property
    def children(self) -> list[Any]:
        return self.results

    def as_tuple(self) -> Any:
        return (self.id, self.parent and self.parent.as_tuple()), [
            each.as_tuple() for each in self.results
        ]

    def save(self, backend: Any = None) -> GroupResult:
        self._store(self.as_tuple())
        return self

    def delete(self, backend: Any = None) -> None:
        self._store(None)

    def _store(self, value: Any) -> None:
        from .app import current_application
        from .states_beyond_job_status import Store

        store = Store(self.app or current_application())
        store.run(store.write([f"group:{self.id}"], {"result": value}))

    @classmethod
    def restore(cls, id: str, backend: Any = None, app: Celery | None = None) -> Any:
        """Returns the group result that was saved under this id, or None if there is none."""
        from .app import current_application
        from .states_beyond_job_status import Store

        app = app or cls._default_app
        store = Store(app or current_application())
        jobs = store.run(store.jobs_of(f"group:{id}"))
        value = store.run(store.record_in(jobs[0]))["result"] if jobs else None
        return None if value is None else result_from_tuple(value, app)


class EagerResult(AsyncResult):
    """The result of a task that has run eagerly in the calling process."""

    def __init__(
        self,
        id: str,
        ret_value: Any,
        state: str,
        traceback: str | None = None,
        name: str | None = None,
        app: Celery | None = None,
    ) -> None:
        super().__init__(id, app=app)
        self._value, self._state, self._traceback, self._name = ret_value, state, traceback, name

    @property
    def state(self) -> str:
        return self._state

    status = state

    @property
    def result(self) -> Any:
        return self._value

    info = result

    @property
    def traceback(self) -> str | None:
        return self._traceback

    @property
    def name(self) -> str | None:
        return self._name

    def get(
        self,
        timeout: float | None = None,
        propagate: bool = True,
        callback: Any = None,
        **more: Any,
    ) -> Any:
        if propagate and self._state in states.PROPAGATE_STATES:
            raise self._value
        return self._value

    wait = get

    def maybe_throw(self, propagate: bool = True, callback: Any = None) -> Any:
        return self.get(propagate=propagate)

    maybe_reraise = maybe_throw

    def revoke(self, *args: Any, **more: Any) -> None:
        self._state = states.REVOKED

    def forget(self) -> None:
        """Does nothing, because no result is stored for an eager task."""


@contextmanager
def allow_join_result() -> Iterator[None]:
    """Does nothing, because a task may always wait for other tasks."""
    yield


def result_from_tuple(value: Sequence[Any], app: Celery | None = None) -> Any:
    """Rebuilds a result from the value of its `as_tuple()`."""
    (result_id, parent), members = value
    parent_result = result_from_tuple(parent, app) if parent else None
    if members is None:
        return AsyncResult(result_id, app=app, parent=parent_result)
    return GroupResult(
        result_id, [result_from_tuple(each, app) for each in members], parent_result, app
    )
