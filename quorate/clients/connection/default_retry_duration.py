"""The default time for which a call retries while the cluster is unavailable.

A script or a job should wait for the cluster to return. A web request should fail quickly, because
its user will not wait and it occupies a server thread. The wait for a slow answer has its own
limit: see `Transport.request`.
"""

import sys

from ..current_job import CURRENT

RETRY_SECONDS = 30.0
WEB_SECONDS = 2.0
# Modules that indicate a web server. `aiohttp.web` is left out, because embedded nodes import it.
WEB_SERVERS = (
    *("uvicorn", "gunicorn", "hypercorn", "daphne", "granian", "waitress", "mod_wsgi", "uwsgi"),
    "django.core.servers.basehttp",
)


def is_in_web_server() -> bool:
    """Returns whether the caller runs in a web server's process and outside of any job."""
    return CURRENT.get(None) is None and not sys.modules.keys().isdisjoint(WEB_SERVERS)


def default_seconds() -> float:
    return WEB_SECONDS if is_in_web_server() else RETRY_SECONDS
