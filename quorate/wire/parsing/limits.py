"""How much one job may say: the same for who asks, who judges it and who keeps it."""

from __future__ import annotations

CHECKPOINT_BYTES_MAX = 16 * 1024
COUNT_MAX = (1 << 31) - 1
# After a restore, the attempts of the restored jobs have higher numbers than this.
ATTEMPTS_SKIPPED_MIN = 100
DEPENDENCIES_MAX = 1_000
KEYS_MAX = 10
LOCKS_MAX = 100  # places of all locks
WANTS_MAX = 20  # of a worker
STEPS_MAX = 1_000  # of a workflow, with those inside of others
AMOUNT_MAX = COUNT_MAX // 1000  # of a resource, which has thousandths
