"""How long a call goes on while no node can answer, unless its client says so itself.

A script or a job had better wait until the cluster is back. Whoever waits for a web page has gone
by then, and meanwhile its server's threads are taken.
"""

from __future__ import annotations

import sys

from ..current_job import CURRENT

RETRY_SECONDS = 30.0
WEB_SECONDS = 2.0
# Loaded in processes that serve requests, and hardly in others. (`aiohttp.web` is in every program
# that has a node inside.)
WEB_SERVERS = (
    *("uvicorn", "gunicorn", "hypercorn", "daphne", "granian", "waitress", "mod_wsgi", "uwsgi"),
    "django.core.servers.basehttp",
)


def serves_web() -> bool:
    """Whether this is called by a web server's process, and not by a job that runs in it."""
    return CURRENT.get(None) is None and not sys.modules.keys().isdisjoint(WEB_SERVERS)


def default_seconds() -> float:
    return WEB_SECONDS if serves_web() else RETRY_SECONDS
