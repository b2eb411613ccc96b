"""Observability integrations: Sentry, OpenTelemetry, Prometheus, `logging` and structlog.

An application enables an integration explicitly: with `QuorateIntegration` for Sentry, with the
module's `instrument` function for OpenTelemetry and Prometheus, and with `JobFields` or
`job_fields` for log records. The first three register a `Watcher`, which is notified of the job
attempts in this process.

Each module is the only one that imports its third-party package, so all of them are optional.
"""
