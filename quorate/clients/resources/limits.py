"""`client.limits`: concurrency limits, rate limits and circuit breakers per key, such as
customer."""

from typing import Literal
from urllib.parse import quote

from ...wire.limits import BreakerRequest, KeyPauseRequest, LimitRequest, LimitView
from ..transport import Consistency
from .base import Pageable

__all__ = ["LimitView", "Limits"]


class Limits(Pageable[LimitView]):
    """Manages limits per key. For queues and tasks, use `client.queues` and `client.task_names`."""

    path, view = "limits", LimitView

    async def get(
        self, key: str, value: str | None = None, *, consistency: Consistency | None = None
    ) -> LimitView:
        """Returns the limit that applies to each value of `key`, or the limit of one `value`.
        For a value with a budget, the answer has `spent`, `left` and `resets_at`."""
        return await self._request(
            LimitView, "GET", _path(key, value), params={"consistency": consistency}
        )

    async def set(
        self,
        key: str,
        value: str | None = None,
        *,
        concurrency: int | Literal["unlimited"] | None = None,
        rate: str | None = None,
        burst: int | None = None,
        weight: int | None = None,
        breaker: int | Literal["unlimited"] | None = None,
        probe_seconds: float | None = None,
        adaptive: bool = False,
        budget: str | None = None,
        timezone: str | None = None,
        when_spent: Literal["wait", "fail"] | None = None,
    ) -> LimitView:
        """Replaces the limit for each value of `key`, or for one `value`. Each field that you give
        overrides the one that the code declares, also with "unlimited". A call without `budget`
        keeps the budget, and a call with only a budget keeps the other limits.

        Args:
            concurrency: The most jobs that may run at once.
            rate: The highest rate of job starts, such as "100/s".
            weight: The value's share of a queue that is shared fairly by this key. The default is
                1.
            breaker: See `TaskNames.change`, also for `probe_seconds` and `adaptive`.
            budget: See `Scheduler.limit`, also for `timezone` and `when_spent`. Those two default
                to the options of the budget that you override. What is spent stays spent.
                "none" removes the override.
        """
        body = LimitRequest(
            concurrency=concurrency,
            rate=rate,
            burst=burst,
            weight=weight,
            breaker=breaker,
            probe_seconds=probe_seconds,
            adaptive=adaptive,
            budget=budget,
            timezone=timezone,
            when_spent=when_spent,
        )
        return await self._request(LimitView, "PUT", _path(key, value), body)

    async def pause(self, key: str, value: str, *, note: str = "") -> LimitView:
        """Stops starting jobs with this key value. Running jobs continue."""
        return await self._post(key, value, "pause", KeyPauseRequest(note))

    async def resume(self, key: str, value: str) -> LimitView:
        """Starts jobs with this key value again, after `pause`."""
        return await self._post(key, value, "resume", {})

    async def open_breaker(self, key: str, value: str, *, note: str = "") -> LimitView:
        """Opens the circuit breaker for this key value. Its jobs wait, except for one probe at a
        time, until a probe succeeds."""
        return await self._post(key, value, "breaker", BreakerRequest(True, note))

    async def close_breaker(self, key: str, value: str) -> LimitView:
        """Closes the circuit breaker, so that jobs with this key value start again at once."""
        return await self._post(key, value, "breaker", BreakerRequest(False))

    async def _post(self, key: str, value: str, verb: str, body: object) -> LimitView:
        return await self._request(LimitView, "POST", f"{_path(key, value)}/{verb}", body)

    async def delete(self, key: str, value: str | None = None) -> None:
        """Deletes a limit. A value without a limit of its own falls back to the key's limit."""
        await self._transport.request("DELETE", _path(key, value), replayable=True)


def _path(key: str, value: str | None) -> str:
    parts = (key,) if value is None else (key, value)
    return "/".join(["/v1/limits", *(quote(part, safe="") for part in parts)])
