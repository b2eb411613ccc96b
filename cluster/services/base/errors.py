"""`ProblemError`, with which a service refuses a request, and its wording for the errors of the
lower layers."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from cluster.actors.errors import (
    DiskFull,
    LevelTooLow,
    NoRoom,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from cluster.actors.payloads.tenant_key_cache import TenantsMixed
from cluster.history import HistoryError
from cluster.machine.base.command_results import Rejected
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.utils.scratch_files import ScratchError
from quorate.wire.repairs import RepairPreview


class PointedError(Struct, frozen=True):
    """One invalid value in the request body, identified by a JSON pointer."""

    pointer: str
    detail: str


# The default error for each rejection. A resource type may override it in its `refusals`.
# Cells and splits reuse the rejections of other types, so their wording is never a default.
_ORDINARY = [
    resource_type for resource_type in RESOURCE_TYPES if resource_type.name not in ("cell", "split")
]
REJECTED: dict[Rejected, tuple[str, str]] = {
    **{
        rejected: wording
        for resource_type in _ORDINARY
        for rejected, wording in resource_type.refusals.items()
    },
    Rejected.STALE_EPOCH: ("no_quorum", "leadership changed; nothing was applied"),
    Rejected.INTERNAL: ("internal", "an internal error rejected the command; nothing was applied"),
    Rejected.UNDECODABLE: (
        "internal",
        "the cluster could not decode its own log command, so nothing was applied; this is a "
        "bug, please report it",
    ),
    Rejected.CONFLICT: (
        "conflict",
        "the request conflicts with the current state, usually because the key or id is taken by "
        "another resource: choose another one, or read the current state and try again",
    ),
    Rejected.KEY_MISMATCH: (
        "idempotency_mismatch",
        "this Idempotency-Key was already used for a different request: use a new key, "
        "or repeat the same bytes, with the fields in the same order",
    ),
    Rejected.STALE_VERSION: (
        "version_mismatch",
        "the resource was changed since you read it: read it again",
    ),
    Rejected.ERASED: ("conflict", "the job has been erased in the meantime"),
    Rejected.TENANT_DELETED: ("conflict", "the resource's tenant has been deleted in the meantime"),
    Rejected.FULL: ("conflict", "too many resources of this kind exist or are waiting already"),
    Rejected.UNKNOWN: ("not_found", "nothing has this name"),
}
_REFUSALS: dict[type, Mapping[Rejected, tuple[str, str]]] = {
    about: resource_type.refusals
    for resource_type in RESOURCE_TYPES
    for about in (*resource_type.commands, *resource_type.audited, *resource_type.tables)
}


class ProblemError(Exception):
    """An error for the caller, with a stable `code`. The API renders it as a problem document."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        pointer: str | None = None,
        leader: str | UnsetType | None = UNSET,
        entries_at_risk: int | UnsetType = UNSET,
        retry_after_s: int | None = None,
        others: Sequence[PointedError] = (),
        preview: RepairPreview | None = None,
    ) -> None:
        """Creates the error. `others` lists further values that are invalid for the same reason as
        `pointer`. Without `retry_after_s`, the code decides when the caller should try again."""
        super().__init__(detail)
        self.code = code
        # The detail may quote a header, which can contain any byte.
        self.detail = detail.encode(errors="backslashreplace").decode()
        self.pointer = pointer
        self.leader = leader
        self.entries_at_risk = entries_at_risk
        self.others = others
        self.preview = preview
        self.retry_after_s = retry_after_s

    def detached(self) -> ProblemError:
        """Drops the traceback and the causes. Call this before storing a caught error: its frames
        refer to the whole request, and to the error, so only a full collection would free them."""
        self.__context__ = self.__cause__ = None
        return self.with_traceback(None)

    def with_pointer_prefix(self, prefix: str) -> ProblemError:
        """Returns a copy of the error with `prefix` prepended to its JSON pointer."""
        pointer = None if self.pointer is None else prefix + self.pointer
        return ProblemError(self.code, self.detail, pointer=pointer)


class CredentialError(ProblemError):
    """The caller has sent no valid API key or token."""

    def __init__(self, detail: str) -> None:
        super().__init__("unauthorized", detail)


class NotInLocalHistoryError(ProblemError):
    """The job existed, is not live, and is not in this node's history."""


class IncompleteHistoryError(NotInLocalHistoryError):
    """The job is not in this node's history, which has gaps."""


class LeaderRemovalError(ProblemError):
    """The leader was asked to remove itself, and has handed over leadership instead."""


class UnconfirmedChangeError(ProblemError):
    """The leader has made the change, but other members that need it have not confirmed it."""


def problem_from_rejection(
    rejected: Rejected, pointer: str | None = None, about: object = None
) -> ProblemError:
    """Converts a state machine rejection to a ProblemError. If `about` is a command or a table, the
    wording of its resource type is used."""
    code, detail = _REFUSALS.get(type(about), REJECTED).get(rejected) or REJECTED[rejected]
    return ProblemError(code, detail, pointer=pointer)


def problem_from_exception(error: BaseException) -> ProblemError | None:
    """Converts an exception from a lower layer to a ProblemError. Returns None if unexpected."""
    if isinstance(error, ScratchError):  # The node has logged it, and stops.
        return ProblemError("not_ready", "This node cannot read its disk. Ask another node.")
    if isinstance(error, ProblemError):
        return error
    if isinstance(error, NotLeader):
        return no_leader()
    if isinstance(error, DiskFull):
        return ProblemError(
            "disk_full", f"{error}; nothing was applied, so free space on that disk and try again"
        )
    if isinstance(error, NoRoom):
        return ProblemError(error.code, str(error))
    if isinstance(error, Overloaded):
        return ProblemError("overloaded", str(error), retry_after_s=error.retry_after_s)
    if isinstance(error, TenantsMixed):
        return ProblemError("conflict", str(error))
    if isinstance(error, OutcomeUnknown):
        return outcome_unknown()
    if isinstance(error, LevelTooLow):
        return ProblemError("feature_level", f"this request {error.remedy}")
    if isinstance(error, HistoryError):
        return ProblemError("history_unavailable", str(error))
    return None


def require_level(level: int, needed: int, subject_text: str) -> None:
    """Raises ProblemError if the cluster's feature level is below `needed`. `subject_text` starts
    the message, as in "mailboxes need"."""
    if level < needed:
        raise ProblemError(
            "feature_level", f"{subject_text} feature level {needed}: run `quorate cluster upgrade`"
        )


def require_pattern(text: str, pattern: str, rule: str, pointer: str) -> None:
    """Raises ProblemError unless `text` matches `pattern`. Use it instead of a pattern in the
    field's type if a body may repeat the field thousands of times, because the decoder would check
    each occurrence.
    """
    if not re.match(pattern, text):
        raise ProblemError(
            "validation", f"this value does not have the required format: {rule}", pointer=pointer
        )


def enforce_rules(request: Any, pointer_prefix: str = "") -> None:
    """Raises ProblemError for the first validation rule that `request` breaks. `pointer_prefix` is
    its JSON pointer if it is part of a larger body."""
    if broken := request.RULES.broken(request):
        raise ProblemError("validation", broken[1], pointer=pointer_prefix + broken[0])


def no_leader() -> ProblemError:
    return ProblemError("no_quorum", "no leader is known; nothing was applied, try again")


def outcome_unknown() -> ProblemError:
    return ProblemError(
        "outcome_unknown",
        "the answer got lost, so the request may have been applied: a submission or a "
        "new schedule can be repeated with the same Idempotency-Key; for anything else, "
        "check first whether it took effect",
    )
