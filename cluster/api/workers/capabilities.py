"""Turns the capabilities in a worker's registration into labels (see `capability_labels`).

Workers that were written for release 0.2.0 state no capabilities. The Python workers among them
have all capabilities, and are recognised here. The others are labelled `UNDECLARED`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from cluster.api.access.tenant_name_prefixes import with_tenant
from cluster.machine.workers.capability_labels import (
    ASSUMED_PYTHON,
    CELERY_LABEL,
    PREFIX,
    UNDECLARED,
    VALUE,
    version_label,
)
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.frames import (
    ALL_REPORTS,
    AWAITED_LABEL,
    BROKER,
    SECRETS,
    STORED,
    TURNS_LABEL,
    WHOLE_LOGS,
)
from quorate.wire.parsing.trace_ids import TRACES
from quorate.wire.workers import BUILT_IN_TASKS

if TYPE_CHECKING:
    from quorate.wire.frames.from_worker import Offer
    from quorate.wire.workers import WorkerRequest

CAPABILITIES = frozenset((SECRETS, STORED, ALL_REPORTS))
# No label for ALL_REPORTS: in release 0.2.0, a lost poll response used no retry.
UNDECLARED_LABELS = dict.fromkeys((PREFIX + SECRETS, PREFIX + STORED, UNDECLARED), VALUE)


def stream_worker_labels(offer: Offer) -> dict[str, str]:
    labels = _with_version(offer.labels)
    if BROKER in offer.speaks:
        labels = labels | dict.fromkeys((CELERY_LABEL, TURNS_LABEL, AWAITED_LABEL), VALUE)
    if WHOLE_LOGS in offer.speaks and TRACES in offer.speaks:
        return labels
    if CAPABILITIES.isdisjoint(offer.speaks):
        return labels | UNDECLARED_LABELS
    return labels | _lacking((SECRETS, STORED), offer.speaks)


def polling_worker_labels(request: WorkerRequest) -> dict[str, str]:
    labels = _with_version(request.labels)
    if request.speaks is not None:
        return labels | _lacking((SECRETS, STORED, ALL_REPORTS), request.speaks)
    is_python = not BUILT_IN_TASKS.isdisjoint(request.tasks)
    return labels | ({ASSUMED_PYTHON: VALUE} if is_python else UNDECLARED_LABELS)


def _with_version(labels: dict[str, str]) -> dict[str, str]:
    """Puts the worker's version of its application into the namespace of its API key, and adds the
    label by which jobs avoid that version. A name with a dot would be that of a tenant."""
    if not (version := labels.get(VERSION_LABEL)):
        return labels
    if "." in version:
        return {name: value for name, value in labels.items() if name != VERSION_LABEL}
    return labels | {VERSION_LABEL: with_tenant(version), version_label(version): VALUE}


def _lacking(capabilities: Collection[str], declared: Collection[str]) -> dict[str, str]:
    return {PREFIX + name: VALUE for name in capabilities if name not in declared}
