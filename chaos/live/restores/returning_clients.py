"""Restores a whole cluster, and checks how it treats clients of the lost incarnation."""

from dataclasses import replace
from random import Random

from chaos.live.clients.request_log import Version
from chaos.live.clients.traffic import Clients
from chaos.live.judge.guarantees import Life
from chaos.live.judge.history import Fault
from chaos.live.processes import LocalCluster
from chaos.live.restores.restored import Case, restore

REPEATED = 15  # how many requests of the previous incarnation are repeated


def restore_all(case: Case, cluster: LocalCluster) -> tuple[int, list[Fault]]:
    """Restores all nodes' folders. Returns the restored index (0 if refused) and violations."""
    outcomes = [restore(case, node.argv[2:]) for node in cluster.nodes]  # the node's flags
    if any(outcome.told is None for outcome in outcomes):
        return 0, [Fault("reached", f"refused: {outcome.reason}; {case}") for outcome in outcomes]
    told = [outcome.told or {} for outcome in outcomes]
    alike = [{name: one[name] for name in one if name not in ("node", "data")} for one in told]
    different = [
        Fault("alike", f"{one} and {alike[0]}; {case}") for one in alike if one != alike[0]
    ]
    return told[0]["index"], different


async def come_back(clients: Clients, before: Life, rng: Random) -> list[Fault]:
    """Lets clients of the lost cluster continue as if nothing had happened."""
    return [*await _repeat(clients, before, rng), *await _change(clients, before, rng)]


async def _repeat(clients: Clients, before: Life, rng: Random) -> list[Fault]:
    """Repeats submissions. Restored jobs must keep their ids. The others must become new jobs, with
    ids that were never issued before."""
    answered = [one for one in before.told.submissions if one.ids]
    highest, faults = max(map(int, before.told.ids), default=0), []
    for one in rng.sample(answered, min(REPEATED, len(answered))):
        asked = replace(one, window=clients.now(), answers=())
        again = await clients.submit(rng, asked, may_be_gone=True)
        if again.ids == one.ids:
            if before.cut.lacks(one.window) and not one.existed:
                faults.append(Fault("later", f"{one.key} exists, but postdates the restore point"))
            continue
        clients.told.submissions.append(again)
        if before.cut.has(one.window) and again.ids:
            faults.append(Fault("keys", f"{one.key} returned {one.ids}, but now {again.ids}"))
        elif not again.existed and any(int(job_id) <= highest for job_id in again.ids):
            faults.append(
                Fault("numbers", f"{one.key} got {again.ids}, expected ids above {highest}")
            )
    return faults


async def _change(clients: Clients, before: Life, rng: Random) -> list[Fault]:
    """Changes each schedule on condition of the last version that a client saw. If the restore lost
    that version, the cluster must refuse the change."""
    faults = []
    for name, story in list(before.told.schedules.items())[:REPEATED]:
        last = story[-1] if story else None
        if last is None or last.is_unknown or last.content is None:
            continue
        is_changed = await clients.change(rng, name, f"{name}, once more", last.version)
        if is_changed and _is_lost(story, before):
            faults.append(Fault("apart", f"{name} accepted a change based on lost version {last}"))
    return faults


def _is_lost(story: list[Version], before: Life) -> bool:
    """Whether the last version's payload differs from the payload at the restore point."""
    kept = [version for version in story if not before.cut.lacks(version.window)]
    return not kept or kept[-1].content[0] != story[-1].content[0]
