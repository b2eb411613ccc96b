"""The node's HTTP API, for clients and workers.

`build_app` assembles the aiohttp application. Each resource module registers its `Endpoint`s in a
`Routes` table (see `http.endpoint_framework`), from which routing, request decoding and the OpenAPI
document are derived. A handler receives a decoded `ApiRequest`, calls a function of
`cluster.services`, and renders its result. `.importlinter` lists the subjects in order.
"""

from cluster.api.app import build_app

__all__ = ["build_app"]
