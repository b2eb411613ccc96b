"""Parses cron expressions and time zones. `cluster/policy/timing` combines them with calendars and
windows."""
