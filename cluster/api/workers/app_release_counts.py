"""GET /v1/workers/releases: counts the workers and waiting jobs of each application release."""

from __future__ import annotations

from collections import Counter

from cluster.actors.time_slicing import Slices
from cluster.api.access.principals import WHO
from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.endpoint_framework import Call, Query, Routes
from cluster.machine.workers import table
from cluster.machine.workers.job_requirements import release_of
from cluster.schedule_timing_types import COUNT_MAX
from quorate.wire.parsing.app_release_label import RELEASE
from quorate.wire.workers import ReleasesAnswer, ReleaseView

RELEASES_MAX = 1_000  # Users choose the names, so only the newest are listed.

routes = Routes("workers")


@routes.add(
    "GET",
    "/v1/workers/releases",
    "Count workers and jobs by application release",
    need=READ_QUEUE,
)
async def list_releases(call: Call[None, Query]) -> ReleasesAnswer:
    """Releases that jobs wait for but no worker has come first. The others follow, starting with
    that of the newest worker. Workers without a release are counted under null."""
    services, who, found = call.services, WHO.get(), dict[str, Counter[str]]()
    state, slices = services.raft.state, Slices(services.clock)
    for row in reversed([*table.offering(state, COUNT_MAX)]):
        await slices.step()
        if who.queues and not all(map(who.sees, row.spec.queues)):
            continue
        counts = found.setdefault(row.spec.labels.get(RELEASE, ""), Counter())
        counts["workers"] += 1
        counts["draining"] += row.draining
        counts["slots"] += row.spec.slots
        counts["running"] += len(row.running)
    wanted = dict[str, Counter[str]]()
    for lane in list(services.ready.all_placed()):  # Copy, because lanes change during awaits.
        await slices.step()
        if not (name := release_of(lane.wants)) or lane.head() is None or not who.sees(lane.queue):
            continue
        counts = found[name] if name in found else wanted.setdefault(name, Counter())
        counts["waiting"] += sum(map(len, lane.lines()))
    shown = [ReleaseView(name or None, **counts) for name, counts in (wanted | found).items()]
    return ReleasesAnswer(shown[:RELEASES_MAX])
