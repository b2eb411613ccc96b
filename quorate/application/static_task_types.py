"""Types that show a task to type checkers and editors with the signature of its function.

Only annotations name them: at run time, every task is a plain `Task`. A submission takes the
function's arguments plus job options. Callers never have to pass the context.
"""

# The overloads of `TaskDecorator` overlap on purpose: the first one that matches applies.
# mypy: disable-error-code="overload-overlap, empty-body"

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Concatenate, Generic, Literal, ParamSpec, Protocol, TypeVar, overload

from ..clients.durations import Duration
from ..clients.handle import Handle
from ..clients.job_request_builder import JobOptions, JobRequest, Successor
from ..clients.sync import SyncHandle
from .context import Context
from .durable.sync_context import SyncContext
from .submit_type_overloads import SubmitCall, UnnamedFirstCall
from .task_kind_validation import Kind
from .tasks import Task
lazy from .workflow_functions import Flow

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
P = ParamSpec("P")
R = TypeVar("R")
X = TypeVar("X")
F_co = TypeVar("F_co", covariant=True)  # the function
A_contra = TypeVar("A_contra", contravariant=True)
X_co = TypeVar("X_co", covariant=True)
# Without this alias, mypy sees `Any` in a task, and cannot choose an overload of `app.cron`.
Async = Coroutine[Any, Any, R]


class TypedTask(Task[R], Generic[R, F_co]):
    """A task that is typed with the signature of its function."""

    @overload
    def __call__(self: TypedTask[Any, Callable[P, X]], *args: P.args, **kwargs: P.kwargs) -> X: ...
    @overload
    def __call__(self: TypedTask[Any, Callable[[SyncContext], X]]) -> X: ...
    @overload
    def __call__(self: TypedTask[Any, Callable[[A, SyncContext], X]], first: A, /) -> X: ...
    @overload
    def __call__(
        self: TypedTask[Any, Callable[[A, B, SyncContext], X]], first: A, second: B, /
    ) -> X: ...
    @overload
    def __call__(
        self: TypedTask[Any, Callable[[A, B, SyncContext], X]], first: A, /, **named: Any
    ) -> X: ...
    @overload
    def __call__(
        self: TypedTask[Any, Callable[[A, B, C, SyncContext], X]],
        first: A,
        /,
        *rest: Any,
        **named: Any,
    ) -> X: ...
    def __call__(self, *args: Any, **kwargs: Any) -> Any: ...  # type: ignore[misc]
    @property
    def submit(self) -> SubmitCall[F_co, Coroutine[Any, Any, Handle[R]]]: ...
    @property
    def submit_sync(self) -> SubmitCall[F_co, SyncHandle[R]]: ...
    @property
    def job(self) -> SubmitCall[F_co, JobRequest]: ...


class AwareTask(TypedTask[R, F_co], Generic[R, F_co]):
    """A task whose first parameter is the context. F_co is its signature without the
    context."""

    def __call__(  # type: ignore[override]
        self: AwareTask[Any, Callable[P, X]], ctx: Context, /, *args: P.args, **kwargs: P.kwargs
    ) -> X: ...


class ContextSecond(Protocol[A_contra, P, X_co]):
    """A function whose second parameter is the context."""

    def __call__(
        self, first: A_contra, /, ctx: SyncContext, *args: P.args, **kwargs: P.kwargs
    ) -> X_co: ...


class OptionalContext(Protocol[P, X_co]):
    """A function whose second parameter is a context with a default. Its task keeps the whole
    signature P, because removing the context would lose the first parameter's default."""

    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> X_co: ...
    @overload
    def __call__(self, first: Any, /, ctx: SyncContext = ...) -> X_co: ...


class ContextSecondTask(TypedTask[R, F_co], Generic[R, F_co]):
    """A task whose second parameter is the context. F_co is its signature without the context,
    which lets checkers find a misspelt keyword in a submission."""

    @overload  # type: ignore[override]
    def __call__(
        self: ContextSecondTask[Any, Callable[Concatenate[A, P], X]],
        first: A,
        /,
        ctx: Context,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> X: ...
    @overload
    def __call__(
        self: ContextSecondTask[Any, Callable[P, X]], *args: P.args, **kwargs: P.kwargs
    ) -> X: ...
    @overload
    def __call__(  # type: ignore[overload-cannot-match]
        self: ContextSecondTask[Any, Callable[..., X]], *, ctx: Context, **named: Any
    ) -> X: ...
    def __call__(self, *args: Any, **kwargs: Any) -> Any: ...  # type: ignore[misc]
    @property
    def submit(self) -> UnnamedFirstCall[F_co, Coroutine[Any, Any, Handle[R]]]: ...
    @property
    def submit_sync(self) -> UnnamedFirstCall[F_co, SyncHandle[R]]: ...
    @property
    def job(self) -> UnnamedFirstCall[F_co, JobRequest]: ...


class BatchTask(TypedTask[R, F_co], Generic[R, F_co]):
    """A batch task, which is submitted with one item and called with a list of items."""

    def __call__(self, items: Sequence[Any], /) -> Any: ...  # type: ignore[override]


class BatchDecorator(Protocol):
    """The decorator that `app.task(batch=...)` returns."""

    @overload
    def __call__(
        self, function: Callable[[list[A]], Coroutine[Any, Any, None]], /
    ) -> BatchTask[None, Callable[[A], None]]: ...
    @overload
    def __call__(
        self, function: Callable[[list[A]], Coroutine[Any, Any, list[R]]], /
    ) -> BatchTask[R, Callable[[A], R]]: ...
    @overload
    def __call__(
        self, function: Callable[[list[A]], None], /
    ) -> BatchTask[None, Callable[[A], None]]: ...
    @overload
    def __call__(
        self, function: Callable[[list[A]], list[R]], /
    ) -> BatchTask[R, Callable[[A], R]]: ...


class TaskOptions(JobOptions, total=False):
    """The keyword options of `app.task`."""

    kind: Kind | None
    runs_in: Mapping[str, Any] | None
    keys: Mapping[str, Any] | None
    costs: Mapping[str, Any] | None
    resources: Mapping[str, float] | None
    requires: Mapping[str, str] | None
    avoids: Mapping[str, str] | None
    prefers: Mapping[str, str] | None
    release: str | None
    description: str | None
    metadata: Mapping[str, str] | None
    locks: Sequence[str] | None
    clean_up: bool
    on_error: Literal["fail", "stop"] | None
    on_shutdown: Literal["requeue", "fail"] | None
    children_must_finish: bool | None
    save_defaults: bool | None
    http_outages: bool | None
    outages: type[BaseException] | Iterable[type[BaseException]]
    concurrency: int | None
    adaptive: bool
    rate: str | None
    burst: int | None
    breaker: int | None
    probe_seconds: float | None
    non_retryable: type[BaseException] | Iterable[type[BaseException]]
    on_success: Successor | None
    on_failure: Successor | None
    cache: Duration | None


class TaskDecorator(Protocol):
    """The decorator that `app.task(...)` returns. `app.cron(...)` and its like return one too,
    which also takes a task or a workflow."""

    @overload
    def __call__[Work: Task[Any] | Flow](self, function: Work, /) -> Work: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[SyncContext, P], Async[R]], /
    ) -> AwareTask[R, Callable[P, Async[R]]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[SyncContext, P], R], /
    ) -> AwareTask[R, Callable[P, R]]: ...
    @overload
    def __call__(
        self, function: OptionalContext[P, Async[R]], /
    ) -> TypedTask[R, Callable[P, Async[R]]]: ...
    @overload
    def __call__(self, function: OptionalContext[P, R], /) -> TypedTask[R, Callable[P, R]]: ...
    @overload
    def __call__(
        self, function: ContextSecond[A, P, Async[R]], /
    ) -> ContextSecondTask[R, Callable[Concatenate[A, P], Async[R]]]: ...
    @overload
    def __call__(
        self, function: ContextSecond[A, P, R], /
    ) -> ContextSecondTask[R, Callable[Concatenate[A, P], R]]: ...
    @overload
    def __call__(
        self, function: Callable[P, Async[R]], /
    ) -> TypedTask[R, Callable[P, Async[R]]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TypedTask[R, Callable[P, R]]: ...
