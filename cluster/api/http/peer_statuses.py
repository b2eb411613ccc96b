"""Lets a service ask the other nodes for jobs, on behalf of a request."""

from functools import partial
from typing import Any

from cluster.api.http.endpoint_framework import ApiRequest
from cluster.api.http.finished_job_peer_lookup import statuses_from_peers
from cluster.api.http.forwarding import SESSION
from cluster.services.base.parameters import PeerStatuses


def peer_statuses(call: ApiRequest[Any, Any]) -> PeerStatuses:
    return partial(statuses_from_peers, call.request, call.node, call.request.app[SESSION])
