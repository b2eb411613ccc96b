"""Runs jobs on external engines: Docker, Podman, Kubernetes, Dask and Ray."""
