"""Runs jobs in containers, through the Docker Engine API, which Podman implements too.

`ContainerPayload` (task_payload.py) describes the container of one job. `ContainerEngine`
(engine.py) implements `Engine` for it, and pulls the image if necessary. `EngineApi`
(docker_api_client.py) is the HTTP client, and `LogReader` (logs.py) reads a container's log from a
saved position.

Anyone who can start arbitrary containers is root on the host. The image and the volumes are
therefore checked against the worker's rules before a container is created.
"""
