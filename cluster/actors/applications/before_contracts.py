"""Names the arguments of the jobs that were stored before their application declared contracts."""

from cluster.machine.state import State
from cluster.machine.stored.applications.rows import Version
from quorate.wire.contracts import Contract


def last_without_contract(state: State, application: str, lane: tuple[str, str]) -> Version | None:
    """Return the last version that was current, and had this queue and task without a contract."""
    row = state.tables.applications.find(application)
    for deploy in reversed(() if row is None else row.deploys):
        version = state.tables.versions.find(f"{application}@{deploy.version_id}")
        if version and version.has_lane(*lane) and not version.outline.tasks[lane[1]].contract:
            return version
    return None


def implied_contract(state: State, reader: Version, lane: tuple[str, str]) -> str:
    """Return the contract with which a version must read a job that has none, or "". The contract
    has no digest, because only the names of the old parameters are known."""
    _, task = lane
    writer = last_without_contract(state, reader.application, lane)
    if writer is None or task not in reader.outline.tasks:
        return ""
    steps = (step for graph in reader.outline.graphs.values() for step in graph.values())
    if any(step.task == task and step.payload for step in steps):
        return ""  # The reader's own steps with a fixed payload have no contract either.
    names = _parameter_names(writer, task)
    if not names or names == _parameter_names(reader, task):
        return ""
    return Contract(names=names if len(names) == 1 else (), is_assigned=True).text


def _parameter_names(version: Version, task: str) -> tuple[str, ...]:
    parameters = version.outline.tasks[task].parameters
    return tuple(each.name for each in parameters if not each.name.startswith("*"))
