"""Tells the history which results it must keep, because a workflow has yet to read them."""

from cluster.machine.stored.workflows.job_tags import results_tag
from cluster.machine.stored.workflows.rows import RUNNING
from cluster.raft_state import RaftState
from quorate.wire.parsing.encoded_attributes import step_in


def is_result_needed(raft: RaftState, tag: str) -> bool:
    """Return whether jobs with this tag are items of a map step whose results a step may still
    receive. The history's thread calls this, so it only makes single reads of the state."""
    step = step_in(tag)
    if step is None:
        return False
    table = raft.state.tables.workflows
    workflow = table.by_id.get(step[0])
    if workflow is None:
        return not raft.caught_up  # The log that is being replayed may create it.
    if workflow.state != RUNNING and workflow.id not in table.held:
        return False
    sources = {source for plan in workflow.plans for source in plan.sources()}
    plans = [workflow.plans[source] for source in sources]
    try:
        return any(plan.is_group and results_tag(workflow, plan) == tag for plan in plans)
    except RuntimeError:  # A rerun changed the workflow meanwhile. The history asks again.
        return True
