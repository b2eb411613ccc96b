"""The external engines that a worker is configured to use."""

from __future__ import annotations

import msgspec

from .containers.spec import ContainerRules


class Engines(msgspec.Struct, frozen=True):
    """`kubernetes` is the namespace for Jobs. `ray` is the address of Ray's dashboard, such as
    http://head:8265. `dask` is the address of a scheduler, such as tcp://scheduler:8786. A worker
    offers only the tasks whose field is set."""

    kubernetes: str = ""
    ray: str = ""
    dask: str = ""


def reached(containers: ContainerRules, engines: Engines) -> dict[str, bool]:
    """Whether each engine is configured."""
    named = {name: bool(getattr(engines, name)) for name in Engines.__struct_fields__}
    return {"container": bool(containers.images), **named}


async def require_engines(containers: ContainerRules, engines: Engines) -> None:
    """Raises QuorateError if a configured engine cannot be used."""
    if containers.images:
        from .containers.api import require_engine

        await require_engine()
    if engines.kubernetes:
        from .kubernetes.credentials import find_access

        find_access()
    if engines.dask:
        from .dask.engine import require_dask

        require_dask()
