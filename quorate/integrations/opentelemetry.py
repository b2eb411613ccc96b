"""Traces of jobs. The code is in `quorate.contrib.integrations.opentelemetry`."""

from quorate.contrib.integrations.opentelemetry import instrument

__all__ = ["instrument"]
