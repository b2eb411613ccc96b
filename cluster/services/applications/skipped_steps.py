"""Finds the stored runs that a release with `continue_runs` would finish without its new steps.

A current release continues such a run at once, so a promotion must check before its switch.
"""

import shlex
from collections import defaultdict
from collections.abc import Sequence

from cluster.actors.applications.code_fit import CodeFit
from cluster.actors.applications.outdated_graphs import origins_of
from cluster.actors.applications.stuck_steps import step_names
from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.applications.standing import is_deployed
from cluster.machine.reducers.schedules.following_runs import is_unstarted, may_take_graph
from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import Workflow
from cluster.services.access.principals import PRINCIPAL
from cluster.services.applications.unfit_after_promotion import IDS_SHOWN_MAX
from cluster.services.applications.unstarted_runs import Graphs
from cluster.services.base.errors import ProblemError
from quorate.wire.applications import SKIPPED, AffectedWorkView


async def runs_that_skip_steps(
    node: NodeParts, graphs: Graphs, current: Version | None, new: Version
) -> list[AffectedWorkView]:
    """Failed runs count too, because they can be retried. A step that a run also skips on the
    current version is no new harm."""
    if not new.outline.continuing:
        return []
    state, slicer = node.raft.state, TimeSlicer(node.clock)
    fit = CodeFit(lambda: state, node.data_keys, as_current=True)
    deployed = current if is_deployed(state, new.application) else None
    found = defaultdict[tuple[str, str], list[str]](list)
    for flow in [*state.tables.workflows.by_id.values()]:
        await slicer.step()
        if flow.name not in new.outline.continuing or flow.state == lifecycle.COMPLETED:
            continue
        is_visible = PRINCIPAL.get().sees(flow.plans[0].spec.queue)
        if not is_visible or new.application not in fit.owners_of(flow):
            continue
        known = () if deployed is None else _skipped_steps(fit, deployed, flow)
        skipped = [each for each in _skipped_steps(fit, new, flow) if each not in known]
        if skipped and not await _takes_new_graph(state, fit, graphs, flow, new):
            found[flow.name, step_names(skipped)].append(str(flow.id))
    problem = "they would continue with their own graph, and skip"
    return [
        AffectedWorkView("run", name, f"{problem}: {steps}", ids, f"{SKIPPED}:{name}")
        for (name, steps), ids in found.items()
    ]


def _skipped_steps(fit: CodeFit, version: Version, flow: Workflow) -> Sequence[str]:
    """The version continues a run only after the run's own release has run its changed steps. If no
    other step is left by then, the whole rest has run on the old code, and nothing is skipped."""
    differences = fit.continued_differences(version, flow)
    if not differences:
        return ()
    remaining = {i for i, step in enumerate(flow.steps) if step.state != lifecycle.COMPLETED}
    on_old_code = remaining.intersection(differences.changed)
    for index in reversed(range(len(flow.plans))):
        if index in on_old_code:
            on_old_code.update(edge.step for edge in flow.plans[index].after)
    return differences.added if remaining - on_old_code else ()


async def _takes_new_graph(
    state: State, fit: CodeFit, graphs: Graphs, flow: Workflow, new: Version
) -> bool:
    if not is_unstarted(state, flow.id):
        return False
    if flow.schedule_id:
        return ("schedule", flow.schedule_id) in state.tables.applications.owners
    origins = origins_of(state, fit, flow, new.application)
    return may_take_graph(state, flow) and bool(await graphs.moved(flow, origins, new))


def require_accepted(skipping: Sequence[AffectedWorkView], accepted: Sequence[str]) -> None:
    """Raises ProblemError if a promotion has not accepted one of these findings."""
    if not (stopping := [each for each in skipping if each.finding not in accepted]):
        return
    runs = [
        f"Runs of {each.name} ({', '.join(each.ids[:IDS_SHOWN_MAX])}): {each.problem}."
        for each in stopping
    ]
    flags = sorted({f"--accept {shlex.quote(each.finding)}" for each in stopping})
    advice = (
        "Nothing was promoted. Let a worker of the previous release finish these runs, or repeat "
        f"the command with {' '.join(flags)}"
    )
    raise ProblemError("conflict", " ".join([*runs, advice]))
