"""Turns the capabilities in a worker's registration into labels (see `capability_labels`).

Workers that were written for release 0.2.0 state no capabilities. The Python workers among them
have all capabilities, and are recognised here. The others are labelled `UNDECLARED`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from cluster.machine.workers.capability_labels import PREFIX, UNDECLARED, VALUE
from quorate.wire.frames import ALL_REPORTS, SECRETS, STORED, WHOLE_LOGS
from quorate.wire.parsing.trace_ids import TRACES
from quorate.wire.workers import BUILT_IN_TASKS

if TYPE_CHECKING:
    from quorate.wire.frames.from_worker import Offer
    from quorate.wire.workers import WorkerRequest

CAPABILITIES = frozenset((SECRETS, STORED, ALL_REPORTS))
# The protocol of release 0.2.0 already required ALL_REPORTS.
UNDECLARED_LABELS = dict.fromkeys((PREFIX + SECRETS, PREFIX + STORED, UNDECLARED), VALUE)


def stream_worker_labels(offer: Offer) -> dict[str, str]:
    if WHOLE_LOGS in offer.speaks and TRACES in offer.speaks:
        return offer.labels
    if CAPABILITIES.isdisjoint(offer.speaks):
        return offer.labels | UNDECLARED_LABELS
    return offer.labels | _lacking((SECRETS, STORED), offer.speaks)


def polling_worker_labels(request: WorkerRequest) -> dict[str, str]:
    if request.speaks is not None:
        return request.labels | _lacking((SECRETS, STORED, ALL_REPORTS), request.speaks)
    is_python = not BUILT_IN_TASKS.isdisjoint(request.tasks)
    return request.labels if is_python else request.labels | UNDECLARED_LABELS


def _lacking(capabilities: Collection[str], declared: Collection[str]) -> dict[str, str]:
    return {PREFIX + name: VALUE for name in capabilities if name not in declared}
