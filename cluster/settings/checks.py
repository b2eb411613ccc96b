"""Rules between settings, most of them numbers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .addresses import SettingsError

if TYPE_CHECKING:
    from . import Settings


def check_numbers(settings: Settings) -> None:
    """Raises SettingsError."""
    if settings.election_min_ms <= 3 * settings.heartbeat_ms:
        raise SettingsError(
            f"election_min_ms = {settings.election_min_ms} must be more than three heartbeats "
            f"({3 * settings.heartbeat_ms} ms): raise it or lower heartbeat_ms"
        )
    if settings.election_max_ms <= settings.election_min_ms:
        raise SettingsError(
            f"election_max_ms = {settings.election_max_ms} must be more than election_min_ms "
            f"({settings.election_min_ms}): raise it, twice as much is usual"
        )
    if settings.payload_max_bytes > settings.request_max_bytes:
        raise SettingsError(
            f"payload_max_bytes = {settings.payload_max_bytes} does not fit into request_max_bytes "
            f"({settings.request_max_bytes}): raise that or lower this"
        )
