"""Observability integrations: Sentry, OpenTelemetry, Prometheus, `logging` and structlog."""
