"""/v1/workflows: the routes for workflows."""
