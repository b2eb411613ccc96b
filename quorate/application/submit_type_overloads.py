"""Types with which checkers validate `task.submit(...)`: the function's arguments plus job options.

A type checker cannot add keywords to a function's signature. So there is one overload for each
option, in which the other keywords are checked only at runtime. A call without options is checked
against the function itself. No value satisfies the last overload, which exists so that mypy does
not list all overloads in its error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime
    from typing import Any, Concatenate, Generic, ParamSpec, Protocol, TypeVar, Unpack, overload

    from ..clients.durations import Duration as Time
    from ..clients.job_request_builder import Dependencies as Jobs
    from ..clients.job_request_builder import Priority, Retry, SubmitOptions
    from ..clients.job_request_builder import Successor as Next
    from ..clients.response_types import EndedJob
    from .durable.sync_context import (
        SyncContext as Context,  # fits a parameter of either context class
    )

    A = TypeVar("A")
    B = TypeVar("B")
    C = TypeVar("C")
    F = TypeVar("F")
    P = ParamSpec("P")
    X = TypeVar("X")
    F_co = TypeVar("F_co", covariant=True)  # the function
    G_co = TypeVar("G_co", covariant=True)  # what the call returns
    A_contra = TypeVar("A_contra", contravariant=True)

    class ArgumentOf(Protocol[F_co]):
        """The parameter type of the last, catch-all overload of `SubmitCall`, which keeps mypy's
        error short. No value satisfies it, because `__sizeof__` never returns a function."""

        def __sizeof__(self) -> F_co: ...  # type: ignore[override]

    class Named(Protocol[A_contra]):
        """A function whose context is a keyword-only parameter."""

        def __call__(self, a: A_contra, /, *, ctx: Context) -> Any: ...

    class SubmitCall(Generic[F_co, G_co]):
        """A callable that takes the arguments of the function F_co plus job options, and returns
        G_co. It must not be a protocol: mypy would compare its overloads with each other, for
        example in a list of callables, and not finish."""

        @overload  # type: ignore[performance-limit]
        def __call__(
            self: SubmitCall[Callable[P, Any], X], *args: P.args, **kwargs: P.kwargs
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A], Any], X], payload: A, **options: Unpack[SubmitOptions]
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, Context], Any], X],
            payload: A,
            **options: Unpack[SubmitOptions],
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, EndedJob], Any], X],
            payload: A,
            **options: Unpack[SubmitOptions],
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[], Any], X]
            | SubmitCall[Callable[[Context], Any], X]
            | SubmitCall[Callable[[EndedJob], Any], X]
            | SubmitCall[Callable[[EndedJob, Context], Any], X],
            **options: Unpack[SubmitOptions],
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, B, Context], Any], X],
            first: A,
            second: B,
            /,
            **options: Unpack[SubmitOptions],
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, B, EndedJob], Any], X],
            first: A,
            second: B,
            /,
            **options: Unpack[SubmitOptions],
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, B, C, Context], Any], X],
            first: A,
            second: B,
            third: C,
            /,
            **options: Unpack[SubmitOptions],
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, B, Context], Any], X], first: A, /, **named: Any
        ) -> X: ...
        @overload
        def __call__(
            self: SubmitCall[Callable[[A, B, C, Context], Any], X],
            first: A,
            /,
            *rest: Any,
            **named: Any,
        ) -> X: ...
        @overload
        def __call__(self: SubmitCall[Named[A], X], first: A, /, *rest: Any, **named: Any) -> X: ...
        @overload
        def __call__(
            self, payload: Mapping[str, Any], **options: Unpack[SubmitOptions]
        ) -> G_co: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, queue: str, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, queue: str, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, priority: Priority, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, priority: Priority, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, max_retries: int, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, max_retries: int, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, retry: How, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, retry: How, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, timeout: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, timeout: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, total_timeout: Time, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, total_timeout: Time, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, queue_timeout: Time, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, queue_timeout: Time, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, tags: Names, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, tags: Names, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, delay: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, delay: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, run_at: When, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, run_at: When, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, expires_at: When, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, expires_at: When, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, key: str, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, key: str, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, key_ttl: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, key_ttl: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, cache: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, cache: Time, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, delay_max: Time, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, delay_max: Time, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, on_conflict: str, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, on_conflict: str, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, keys: Texts, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, keys: Texts, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, costs: Counts, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, costs: Counts, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, resources: Sizes, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, resources: Sizes, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, requires: Texts, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, requires: Texts, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, avoids: Texts, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, avoids: Texts, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, prefers: Texts, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, prefers: Texts, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, release: str, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, release: str, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, metadata: Texts, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, metadata: Texts, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, description: str, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, description: str, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, depends_on: Jobs, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, depends_on: Jobs, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, locks: Names, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, locks: Names, **c: Any) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, on_success: Next, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, on_success: Next, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, on_failure: Next, **c: Any) -> X: ...
        @overload
        def __call__(
            self: Two[A, B, X], a: A, b: B, /, *d: Any, on_failure: Next, **c: Any
        ) -> X: ...
        @overload
        def __call__(self: One[A, X], a: A = ..., /, *, outbox: object, **c: Any) -> X: ...
        @overload
        def __call__(self: Two[A, B, X], a: A, b: B, /, *d: Any, outbox: object, **c: Any) -> X: ...
        @overload
        def __call__(self: SubmitCall[F, X], a: ArgumentOf[F], /, *b: Any, **c: Any) -> X: ...
        def __call__(self, *args: Any, **kwargs: Any) -> Any: ...  # type: ignore[misc]

    One = SubmitCall[Callable[Concatenate[A, ...], Any], X]
    Two = SubmitCall[Callable[Concatenate[A, B, ...], Any], X]
    How = Retry | str | Mapping[str, Any]
    When = datetime | str
    Names = Sequence[str]
    Texts = Mapping[str, str]
    Counts = Mapping[str, int]
    Sizes = Mapping[str, float]
