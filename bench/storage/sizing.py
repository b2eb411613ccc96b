"""The formula of docs/judge/performance.md, in bytes."""

MIB = 1 << 20
JOB_MEMORY, DEAD_LETTER_MEMORY, KEY_MEMORY = 620, 300, 15
JOB_SNAPSHOT, KEY_SNAPSHOT, JOB_HISTORY = 170, 25, 500


def memory(limit: int, jobs: int = 0, dead_letters: int = 0, keys: int = 0) -> float:
    """Return a node's peak memory under load."""
    rows = JOB_MEMORY * jobs + DEAD_LETTER_MEMORY * dead_letters + KEY_MEMORY * keys
    return 170 * MIB + min(limit / 16, 200 * MIB) + rows


def snapshot(jobs: int = 0, compressed: float = 0, keys: int = 0) -> float:
    return jobs * (JOB_SNAPSHOT + compressed) + keys * KEY_SNAPSHOT


def history(jobs: int, compressed: float) -> float:
    """`compressed` is the size of a job's payload, result and log after compression."""
    return jobs * (JOB_HISTORY + compressed)
