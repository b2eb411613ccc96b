"""Turns the capabilities in a worker's registration into labels (see `capability_labels`).

Python workers of earlier releases have all capabilities and declare none of them, so their
registrations are recognised here.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from cluster.machine.workers.capability_labels import PREFIX, VALUE
from quorate.wire.frames import ALL_REPORTS, SECRETS, STORED, WHOLE_LOGS
from quorate.wire.parsing.trace_ids import TRACES
from quorate.wire.workers import BUILT_IN_TASKS

if TYPE_CHECKING:
    from quorate.wire.frames.from_worker import Offer
    from quorate.wire.workers import WorkerRequest


def stream_worker_labels(offer: Offer) -> dict[str, str]:
    if WHOLE_LOGS in offer.speaks and TRACES in offer.speaks:
        return offer.labels
    return offer.labels | _lacking((SECRETS, STORED), offer.speaks)


def polling_worker_labels(request: WorkerRequest, user_agent: str) -> dict[str, str]:
    is_python = " aiohttp/" in user_agent and not BUILT_IN_TASKS.isdisjoint(request.tasks)
    if request.speaks is None and is_python:
        return request.labels
    return request.labels | _lacking((SECRETS, STORED, ALL_REPORTS), request.speaks or ())


def _lacking(capabilities: Collection[str], declared: Collection[str]) -> dict[str, str]:
    return {PREFIX + name: VALUE for name in capabilities if name not in declared}
