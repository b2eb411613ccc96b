"""/v1/jobs: the routes that submit, show and change jobs."""
