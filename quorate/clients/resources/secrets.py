"""/v1/secrets: values that payloads refer to with `quorate.Secret`."""

from collections.abc import Iterable

from msgspec import UNSET

from ...wire.secrets import SecretRequest, SecretView
from .base import Deletable, Listable

__all__ = ["SecretView", "Secrets"]


class Secrets(Listable[SecretView], Deletable[SecretView]):
    """Manages secrets. A worker receives a secret with each job that refers to it, and masks the
    value in its reports. Jobs that refer to a deleted secret fail."""

    path, view = "secrets", SecretView

    async def set(self, name: str, value: str, *, tasks: Iterable[str] | None = None) -> SecretView:
        """Stores a secret or replaces its value. Jobs that start afterwards get the new value.
        `tasks` binds the secret as `bind` does. A new secret needs `tasks`, and an existing one
        keeps its binding without it."""
        return await self._put(name, SecretRequest(value, UNSET if tasks is None else _list(tasks)))

    async def bind(self, name: str, tasks: Iterable[str]) -> SecretView:
        """Allows only the tasks with these names to use the secret. ["*"] allows every task."""
        return await self._put(name, SecretRequest(tasks=_list(tasks)))


def _list(tasks: Iterable[str]) -> list[str]:
    return [tasks] if isinstance(tasks, str) else list(tasks)
