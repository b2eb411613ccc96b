"""Finds the schedules that `quorate schedules prune` may delete for an unnamed application.

Such an application is known only by its import path, which tenants and other programs may share.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.schedules.inherited_task_options import omitted_options
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.views import ScheduleView
from quorate.wire import decoders
from quorate.wire.applications import SCHEDULES_LABEL, VERSION_LABEL
from quorate.wire.templates import DECLARED
from quorate.wire.workers import BUILT_IN_TASKS


def is_declared_in(services: Services, view: ScheduleView, path: str) -> bool:
    """Returns whether a program at this import path stored the schedule in the caller's tenant."""
    author, tenant = omitted_options(services, view.id), PRINCIPAL.get().tenant
    is_own = services.data_keys.owner_of(view.id) == (tenant or NO_TENANT)
    return DECLARED + path in view.spec.tags and (
        is_own if author is None else author.tenant == tenant
    )


class WorkerClaims:
    """The schedules that the connected workers of the caller's tenant declare. A worker of an
    earlier release does not say, so it claims every schedule whose task it can run."""

    def __init__(self, services: Services, path: str) -> None:
        self._declared, self._offers = set[str](), set[tuple[tuple[str, ...], tuple[str, ...]]]()
        tenant, texts = PRINCIPAL.get().tenant, set[str]()
        for row in services.raft.state.tables.workers.values():
            if row.draining or VERSION_LABEL in row.spec.labels:  # A name owns its schedules.
                continue
            if SCHEDULES_LABEL not in row.spec.labels:
                self._offers.add((row.spec.queues, row.spec.tasks))
            elif _may_be_of(services, row.spec, tenant):
                texts.add(row.spec.labels[SCHEDULES_LABEL])
        for text in texts:
            with suppress(msgspec.MsgspecError):
                names = decoders.decode(text.encode(), type=list[str])
                self._declared.update(names[1:] if names[:1] == [path] else ())

    def __contains__(self, view: ScheduleView) -> bool:
        specs = (
            [view.spec] if view.workflow is None else [each.spec for each in view.workflow.steps]
        )
        return without_tenant(view.id) in self._declared or any(
            spec.name in tasks and (spec.queue in queues or "*" in queues)
            for spec in specs
            if spec.name not in BUILT_IN_TASKS
            for queues, tasks in self._offers
        )


def _may_be_of(services: Services, worker: WorkerSpec, tenant: str) -> bool:
    owners = {*map(services.data_keys.owner_of, worker.queues)}
    return owners == {tenant} if tenant else NO_TENANT in owners or len(owners) > 1
