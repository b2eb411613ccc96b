"""What the SDK's methods for repairs share: their request fields, and their warnings."""

import logging
from collections.abc import Iterable
from typing import Any, Protocol

from msgspec import UnsetType

from ...wire.bulk_operations import ItemResult
from ...wire.repairs import RepairPreview

logger = logging.getLogger("quorate.repairs")


class HasPreview(Protocol):
    @property
    def preview(self) -> RepairPreview | UnsetType | None: ...


class RetryResults(list[ItemResult]):
    """One result for each job, and the `preview` of all."""

    preview: RepairPreview | None = None


def preview_fields(dry_run: bool, confirm: str | None) -> dict[str, Any]:
    """Returns the fields of a repair's request that differ from their defaults."""
    fields: dict[str, Any] = {}
    if dry_run:
        fields["dry_run"] = True
    if confirm is not None:
        fields["confirm"] = confirm
    return fields


def warned[A: HasPreview](answer: A, dry_run: bool) -> A:
    """Logs the warnings of a repair that was carried out, and returns its answer."""
    if isinstance(answer.preview, RepairPreview) and not dry_run:
        log_warnings(answer.preview.warnings)
    return answer


def log_warnings(warnings: Iterable[str]) -> None:
    for text in warnings:
        logger.warning("%s", text)
