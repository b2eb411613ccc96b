"""Writes the ledgers of schedules. Workflows and dead letters report to them too."""
