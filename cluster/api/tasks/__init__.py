"""/v1/tasks: the routes for the options, pauses and limits of tasks."""
