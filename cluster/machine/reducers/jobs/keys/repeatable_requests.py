"""Keeps the idempotency keys that a job may repeat, from level 19 on.

A backoff or a retry by hand can come long after a key's TTL. So such a key ends with the id of the
job that has sent it, and with the round on which that job bases its keys. When the key is due, it
is renewed if the job is live or a dead letter, and is still in that round.
"""

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.state import State

OWNER_SEPARATOR = "\x1dof job "  # Users' keys are printable.
RENEWAL_MS = 86_400_000


def key_of_job(state: State, key: str, job_id: int) -> str:
    """Return the form of an idempotency key that lasts while this job can repeat it."""
    if state.level < LEVEL_19:
        return key
    return f"{key}{OWNER_SEPARATOR}{job_id} {_key_round(state, job_id)}"


def may_be_repeated(state: State, key: str) -> bool:
    """Return whether the job can still repeat a key that `key_of_job` has made."""
    owner = key.rpartition(OWNER_SEPARATOR)[2]
    job_id, key_round = map(int, owner.split())
    may_run = job_id in state.tables.jobs or job_id in state.tables.dead
    return may_run and key_round == _key_round(state, job_id)


def _key_round(state: State, job_id: int) -> int:
    row = state.tables.functions.find(job_id)
    if row is None:
        return 0
    if row.repair is None or row.repair.key_round is None:
        return row.restarts
    return row.repair.key_round
