"""Names the commands that lift the pauses of a task in a queue."""

import shlex
from collections.abc import Sequence

from cluster.machine.stored.queues.rows import ALL_QUEUES, Control
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import task_name_for_caller, without_tenant


def resume_text(pauses: Sequence[Control]) -> str:
    """Returns the fix for the caller. A job starts only when all of its pauses are lifted."""
    own = [_command(each) for each in pauses if _is_in_reach(each)]
    others = [_command(each) for each in pauses if not _is_in_reach(each)]
    sentences = []
    if own:
        sentences.append(f"Run {' and '.join(own)}.")
    if others:
        sentences.append(f"Have the cluster's admin run {' and '.join(others)}.")
    return " ".join(sentences)


def _is_in_reach(pause: Control) -> bool:
    """Returns whether the pause is within the caller's tenant, or within its queues."""
    principal = PRINCIPAL.get()
    if principal.tenant:
        return pause.owner == principal.tenant
    return not principal.queues or (pause.kind == "queue" and pause.name != ALL_QUEUES)


def _command(pause: Control) -> str:
    name = pause.name
    if pause.owner:
        name = task_name_for_caller(name) if pause.kind == "task" else without_tenant(name)
    return f"`quorate {pause.kind}s resume {shlex.quote(name)}`"
