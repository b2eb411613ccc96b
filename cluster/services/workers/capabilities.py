"""Turns the capabilities in a worker's registration into labels (see `capability_labels`)."""

from collections.abc import Collection

from msgspec import UNSET

from cluster.machine.stored.workers.capability_labels import (
    CELERY_LABEL,
    PREFIX,
    PROGRESS_TIMEOUTS_LABEL,
    RESIZE_LABEL,
    TYPES_LABEL,
    VALUE,
    WAKING_LABEL,
    version_label,
)
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.workers.reports import BadFrame
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.frames import (
    ALL_REPORTS,
    BROKER,
    ENCRYPTED,
    LACKS_SANDBOX,
    PROGRESS_TIMEOUTS,
    RESIZE,
    SECRETS,
    STORED,
    TYPES,
    WAKING,
)
lazy from quorate.wire.frames.from_worker import Offer
lazy from quorate.wire.workers import WorkerRequest

# The capabilities whose presence, not their absence, gets a label.
LABELS = {TYPES: TYPES_LABEL, RESIZE: RESIZE_LABEL, PROGRESS_TIMEOUTS: PROGRESS_TIMEOUTS_LABEL}


def stream_worker_labels(offer: Offer) -> dict[str, str]:
    """Raises BadFrame if the worker lists no capabilities."""
    if not offer.speaks:
        raise BadFrame(_missing_speaks_text(f'["{ALL_REPORTS}"]'))
    labels = _for_key(offer.labels) | _labels_of((SECRETS, STORED), offer.speaks)
    if BROKER in offer.speaks:
        labels[CELERY_LABEL] = VALUE
    return labels


def polling_worker_labels(request: WorkerRequest) -> dict[str, str]:
    """Raises ProblemError if the worker does not state its capabilities."""
    if request.speaks is UNSET:
        raise missing_speaks()
    labels = _for_key(request.labels) | _labels_of((SECRETS, STORED, ALL_REPORTS), request.speaks)
    if WAKING in request.speaks:
        labels[WAKING_LABEL] = VALUE
    return labels


def missing_speaks() -> ProblemError:
    """Returns the refusal of a polling worker that has not stated its capabilities."""
    return ProblemError("validation", _missing_speaks_text("[]"), pointer="/speaks")


def _missing_speaks_text(example: str) -> str:
    return (
        f'a worker must list its capabilities when it registers: send "speaks": {example}, and add '
        f'"{SECRETS}" or "{STORED}" if the worker resolves those references '
        "(see `quorate manual docs/use/protocol.md`)"
    )


def _for_key(labels: dict[str, str]) -> dict[str, str]:
    """A tenant's own worker needs no sandbox, because its key reaches no other tenant."""
    principal = PRINCIPAL.get()
    if principal.tenant and principal.shared_key is None:
        labels = {name: value for name, value in labels.items() if name != LACKS_SANDBOX}
    return _with_version(labels)


def _with_version(labels: dict[str, str]) -> dict[str, str]:
    """Puts the worker's version of its application into the namespace of its API key, and adds the
    label by which jobs avoid that version. A name with a dot would be that of a tenant."""
    if not (version := labels.get(VERSION_LABEL)):
        return labels
    if "." in version:
        return {name: value for name, value in labels.items() if name != VERSION_LABEL}
    return labels | {VERSION_LABEL: with_tenant(version), version_label(version): VALUE}


def _labels_of(capabilities: Collection[str], declared: Collection[str]) -> dict[str, str]:
    if STORED in declared:  # Other workers get no stored values at all.
        capabilities = [*capabilities, ENCRYPTED]
    lacking = {PREFIX + name: VALUE for name in capabilities if name not in declared}
    return lacking | {label: VALUE for name, label in LABELS.items() if name in declared}
