"""Limits of jobs that the client, the worker, the API and the state machine share."""

CHECKPOINT_BYTES_MAX = 16 * 1024
COUNT_MAX = (1 << 31) - 1
# After a restore, the attempts of the restored jobs have higher numbers than this.
ATTEMPTS_SKIPPED_MIN = 100
DEPENDENCIES_MAX = 1_000
KEYS_MAX = 10
LOCKS_MAX = 100  # The lock places that one job may take.
PROGRESS_CHARS_MAX = 1000
NO_TIMEOUT_SECONDS = 10 * 31_536_000.0  # A job with this timeout leaves the limit to its worker.
WANTS_MAX = 20  # Entries in each of a job's worker requirements.
STEPS_MAX = 1_000  # Steps per workflow, including nested ones.
AMOUNT_MAX = COUNT_MAX // 1000  # Resource amounts are stored in thousandths.
