"""Tasks that wait for a condition. The code is in `quorate.contrib.sensors`."""

from quorate.contrib.sensors import (
    NotReady,
    Sensor,
    SensorTimeout,
    file,
    http,
    previous_run,
    schedule_run,
    sql,
)

__all__ = [
    "NotReady",
    "Sensor",
    "SensorTimeout",
    "file",
    "http",
    "previous_run",
    "schedule_run",
    "sql",
]
