"""/v1/schedules and /v1/calendars: the routes for schedules and for the calendars that they use."""
