"""Checks that a worker can use the external engines for which it is configured."""

from ...executors import ContainerRules, Engines


async def require_engines(containers: ContainerRules, engines: Engines) -> None:
    """Raises QuorateError if a configured engine cannot be used."""
    if containers.images:
        from .containers.docker_api_client import require_docker

        await require_docker()
    if engines.kubernetes:
        from .kubernetes.credentials import find_api_credentials

        find_api_credentials()
    if engines.dask:
        from .dask.engine import require_dask

        require_dask()
