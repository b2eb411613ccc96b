"""/v1/limits: how many jobs with a key run at a time, and how fast they start."""

from __future__ import annotations

from urllib.parse import quote

from ...wire.limits import BreakerRequest, KeyPauseRequest, LimitRequest, LimitView
from ..transport import Consistency
from .base import Paged

__all__ = ["LimitView", "Limits"]


class Limits(Paged[LimitView]):
    """Limits of keys. Those of queues and task names: `client.queues`, `client.task_names`."""

    path, view = "limits", LimitView

    async def get(
        self, key: str, value: str | None = None, *, consistency: Consistency | None = None
    ) -> LimitView:
        """What is said of each value of a key, or of one."""
        return await self._ask(
            LimitView, "GET", _path(key, value), params={"consistency": consistency}
        )

    async def set(
        self,
        key: str,
        value: str | None = None,
        *,
        concurrency: int | None = None,
        rate: str | None = None,
        burst: int | None = None,
        weight: int | None = None,
        breaker: int | None = None,
        probe_seconds: float | None = None,
    ) -> LimitView:
        """Limits the jobs of each value of a key, or of one `value`: `concurrency` run at a time,
        and a `rate` of them starts: "100/s". Where a queue is shared by the key, the value gets
        `weight` beside 1 of others. `breaker` and `probe_seconds` as for `TaskNames.change`. What
        was said before is replaced."""
        said = LimitRequest(concurrency, rate, burst, weight, breaker, probe_seconds)
        return await self._ask(LimitView, "PUT", _path(key, value), said)

    async def pause(self, key: str, value: str, *, note: str = "") -> LimitView:
        """Starts no more jobs with this key; what runs goes on."""
        return await self._post(key, value, "pause", KeyPauseRequest(note))

    async def resume(self, key: str, value: str) -> LimitView:
        return await self._post(key, value, "resume", {})

    async def open_breaker(self, key: str, value: str, *, note: str = "") -> LimitView:
        """Holds jobs with this key back; one at a time tries, until one succeeds."""
        return await self._post(key, value, "breaker", BreakerRequest(True, note))

    async def close_breaker(self, key: str, value: str) -> LimitView:
        """Starts jobs with this key again at once."""
        return await self._post(key, value, "breaker", BreakerRequest(False))

    async def _post(self, key: str, value: str, verb: str, body: object) -> LimitView:
        return await self._ask(LimitView, "POST", f"{_path(key, value)}/{verb}", body)

    async def delete(self, key: str, value: str | None = None) -> None:
        """Takes a limit away; that of the key then holds for the value, too."""
        await self._transport.request("DELETE", _path(key, value), replayable=True)


def _path(key: str, value: str | None) -> str:
    parts = (key,) if value is None else (key, value)
    return "/".join(["/v1/limits", *(quote(part, safe="") for part in parts)])
