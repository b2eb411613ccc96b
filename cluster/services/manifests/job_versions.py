"""Says which version ran an attempt, and why no version runs a job."""

from cluster.actors.applications.footprint import Footprint
from cluster.actors.applications.live_versions import active_workers
from cluster.actors.applications.stuck_steps import advice_for_step
from cluster.actors.applications.unfit_arguments import UNFIT
from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.workers.capability_labels import version_label
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.views import JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant


def version_of_attempt(node: NodeParts, worker_id: int) -> str | None:
    """Returns the version that a worker ran, as in `shop@3f2a9c41d07e (release 4f2c)`."""
    row = node.raft.state.tables[WorkerVersions].find(worker_id)
    if row is None or not row.version.startswith(PRINCIPAL.get().prefix):
        return None
    return without_tenant(row.version) + (f" (release {row.release})" if row.release else "")


def why_no_version(node: NodeParts, view: JobView) -> str:
    """Explains that a named application's code cannot run a ready job, or returns ""."""
    state, fit = node.raft.state, node.registry.code_fit
    job, prefix = state.tables.jobs.get(view.id), PRINCIPAL.get().prefix
    if job is None:
        return ""
    avoided = {label for label, _ in view.wants.avoids} if view.wants is not None else set()
    for row in state.tables.applications.page(prefix, "", len(state.tables.applications)):
        name = without_tenant(row.name)
        for version in state.tables.versions.of(row.name):
            problem = ""
            if version_label(version.name) in avoided and any(active_workers(state, version)):
                problem = fit.job_problem(version, job)
            elif version.name == row.current and not avoided:
                footprint = Footprint(state, row.name)
                problem = footprint.problem(version.outline, version.served, *job.spec_row.lane)
            if problem:
                steps = fit.steps_of(job.id)
                advice = "".join(_advice(node, version, problem, *each) for each in steps)
                if problem == UNFIT and not advice:
                    advice = f", or after `quorate jobs change {job.id} --payload JSON`"
                return (
                    f"version {version.id} of {name} cannot run it: {problem}. It runs when a "
                    f"worker of a version that can is started{advice}"
                )
    return ""


def _advice(node: NodeParts, version: Version, problem: str, flow: Workflow, index: int) -> str:
    if problem != UNFIT:
        fit = node.registry.code_fit
        current = fit.current_version(version.application) or version
        return f", or {advice_for_step(node.raft.state, fit, current, flow, index)}"
    return f", or `quorate workflows rerun {flow.id} --from STEP` computes its input again"
