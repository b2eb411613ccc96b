"""/v1/problems: the route for the list of problems, and its requests to the followers."""
