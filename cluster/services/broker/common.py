"""The permissions, names, size checks and long polls that the broker's services share."""

import asyncio
from collections.abc import Callable, Collection, Iterable

from msgspec import Raw

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.settings import Settings
from quorate.wire.parsing.nesting_depth import NESTED_MAX, is_too_deep

RESPONSE_BYTES_TARGET = 1 << 20
CHECK_SECONDS = 0.5  # A long poll notices this soon that the node stops or no longer leads.
ADVICE = "send a reference to the data instead, or raise the nodes' message_max_bytes"


def name_prefix() -> str:
    """Returns the prefix of the caller's names. Callers without a tenant have one too, because
    Celery's names contain dots that do not denote a tenant."""
    return f"{PRINCIPAL.get().tenant or NO_TENANT}."


def may_use(names: Iterable[str]) -> bool:
    """Returns whether the caller may use the records or topics with these names or prefixes. They
    belong to no single queue, so a key must cover their whole tenant or their whole namespace."""
    principal = PRINCIPAL.get()
    if not principal.queues or principal.has_tenant:
        return True
    namespaces = tuple(each for each in principal.beginnings if each.endswith(":"))
    return all((principal.prefix + name).startswith(namespaces) for name in [*names] or [""])


def require_access(names: Iterable[str]) -> None:
    if not may_use(names):
        raise ProblemError(
            "forbidden",
            "this key is for some queues only, but Celery's results, events and control messages "
            "belong to a whole namespace. Add a namespace to the URL, as in quorate://node1/shop, "
            "and use a key made with `--queues 'shop:*'`, or use a key made without `--queues`",
        )


def checked_payload(value: Raw, settings: Settings, pointer: str) -> bytes:
    text, bytes_max = bytes(value), settings.message_max_bytes
    if len(text) > bytes_max:
        message = f"the value has {len(text)} bytes; {bytes_max} are allowed: {ADVICE}"
        raise ProblemError("payload_too_large", message, pointer=pointer)
    if is_too_deep(text):
        message = f"the value is nested too deeply: {NESTED_MAX} levels are allowed"
        raise validation_error(pointer, message)
    return text


class LongPolls:
    """The requests that wait for a change of something with a name."""

    def __init__(self) -> None:
        self._by_name: dict[str, set[asyncio.Future[None]]] = {}

    def wake(self, name: str) -> None:
        for future in self._by_name.get(name, ()):
            _resolve(future)

    async def wait(
        self,
        node: NodeParts,
        names: Collection[str],
        until: float,
        has_disconnected: Callable[[], bool],
    ) -> bool:
        """Waits a moment for `wake`, after which the caller must look again. Returns False without
        waiting if the request must be answered now. `until` is on the event loop's clock."""
        loop = asyncio.get_running_loop()
        seconds = min(until - loop.time(), CHECK_SECONDS)
        is_serving = node.raft.is_leader and not node.draining
        if seconds < 0.001 or not is_serving or has_disconnected():
            return False
        future: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, _resolve, future)
        for name in names:
            self._by_name.setdefault(name, set()).add(future)
        try:
            await future
        finally:
            timer.cancel()
            for name in names:
                self._by_name[name].remove(future)
                if not self._by_name[name]:
                    del self._by_name[name]
        return True


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
