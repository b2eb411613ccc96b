"""Projections: read-only data that each node derives from the effects of applied log entries.

`Metrics` serves Prometheus, `TimeSeries` feeds the dashboard, `OutcomeTracker` feeds alerts, and
`PauseIntervals` explains late starts. Projections are not replicated and never change the state.
"""
