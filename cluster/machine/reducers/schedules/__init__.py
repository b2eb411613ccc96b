"""Stores schedules and calendars, launches runs, and follows their outcomes."""
