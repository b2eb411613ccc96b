"""Reports jobs to Sentry. The code is in `quorate.contrib.integrations.sentry`."""

from quorate.contrib.integrations.sentry import QuorateIntegration, monitor

__all__ = ["QuorateIntegration", "monitor"]
