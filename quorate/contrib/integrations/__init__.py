"""Observability integrations: Sentry, OpenTelemetry, Prometheus, `logging` and structlog.

Each module is the only one that imports its third-party package, so all of them are optional.
"""
