"""The node's HTTP API, for clients and workers.

`build_app` assembles the aiohttp application. Each resource module registers its `Endpoint`s in a
`Routes` table (see `endpoint_framework`), from which routing, request decoding and the OpenAPI
document are derived. A handler receives a decoded `ApiRequest` and raises `ProblemError` to reject
it.

Invariants: handlers reach the node only through `Services`. They change the replicated state only
by proposing commands.
"""

from cluster.api.app import build_app

__all__ = ["build_app"]
