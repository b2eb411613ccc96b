"""The tables of schedules and calendars."""
