"""Runs jobs in containers, through the API that Docker and Podman share."""
