"""Job fields in log records. The code is in `quorate.contrib.integrations.logging`."""

from quorate.contrib.integrations.logging import JobFields, job_fields

__all__ = ["JobFields", "job_fields"]
