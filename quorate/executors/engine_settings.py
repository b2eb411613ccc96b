"""A worker's settings for external engines. The engines extension acts on them."""

import msgspec


class ContainerRules(msgspec.Struct, frozen=True):
    """The containers that a worker allows jobs to start.

    `images` has patterns such as `python:*` or `registry.example.org/*`; without any, no image is
    allowed. `volumes` has host paths and volume names, such as `/data` or `/data:ro`. Allowing a
    directory does not allow paths inside it, because a symbolic link could lead anywhere.
    """

    images: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    network: str = ""


class Engines(msgspec.Struct, frozen=True):
    """The external engines of a worker, which offers only the tasks whose field is set.

    `kubernetes` is the namespace for Jobs. `ray` is the address of Ray's dashboard, such as
    http://head:8265. `dask` is the address of a scheduler, such as tcp://scheduler:8786.
    """

    kubernetes: str = ""
    ray: str = ""
    dask: str = ""


def configured_engines(containers: ContainerRules, engines: Engines) -> dict[str, bool]:
    """Returns for each engine whether it is configured."""
    configured = {name: bool(getattr(engines, name)) for name in Engines.__struct_fields__}
    return {"container": bool(containers.images), **configured}
