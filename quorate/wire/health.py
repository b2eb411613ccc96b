"""Response types for a node's health checks and diagnostics."""

from typing import Any

from .base import Answer, Time


class HealthAnswer(Answer, omit_defaults=True):
    status: str
    checks: dict[str, bool] | None = None
    warnings: list[str] | None = None
    warning_ids: list[str] | None = None  # one for each warning, whatever the figures in its text


class DebugFile(Answer):
    """A file of the data folder."""

    name: str
    bytes: int
    modified: Time | None


class DebugAnswer(Answer):
    """A node's diagnostics, for people. Only `node_id`, `at`, `readiness` and `warnings` are
    stable across releases. `readiness` maps each check to the reason why it fails, or to an
    empty string."""

    node_id: str
    at: Time | None
    versions: dict[str, str]
    settings: dict[str, Any]
    readiness: dict[str, str]
    warnings: list[str]
    status: dict[str, Any]
    queues: dict[str, int]
    process: dict[str, Any]
    files: list[DebugFile]
    files_left_out: int
    tasks_total: int
    tasks: list[str]
    threads: list[str]
    log: list[str]
