"""What watches jobs from outside, one module each, with its package imported only there: Sentry,
OpenTelemetry, Prometheus, `logging` and structlog."""
