"""Escapes text that looks like a reference to a secret in an event's data, so that the sender of an
event cannot make the workflow that it starts read a secret.

`app.on(...)(flow)` starts a job named `begin <flow>`. That job decodes the event and submits the
workflow with the key `job <id>`, which loses the quoting. The node restores it, so that workers of
older releases are covered too.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from msgspec import UNSET, Raw

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import WHO
from cluster.api.access.response_decryption import plain
from cluster.machine import views
from quorate.wire.parsing.stored_secret_references import MARK, strings_in, with_strings_quoted
from quorate.wire.workflows import StepRequest, WorkflowRequest

_KEY = re.compile(r"job ([0-9]{1,18})")


def quote_event_data(services: Services, request: WorkflowRequest) -> None:
    """Quotes the event's strings in the request's payloads, if a `begin <flow>` job sent it."""
    found = _KEY.fullmatch(request.key or "")
    job = views.job(services.raft.state, int(found[1])) if found else None
    if job is None or job.spec.name != f"begin {request.name}":
        return
    if WHO.get().sees(job.spec.queue) and (strings := strings_in(plain(services, job.payload))):
        _quote(request.steps, strings)


def _quote(steps: Sequence[StepRequest], strings: set[str]) -> None:
    for step in steps:
        if step.payload is not UNSET and MARK in (text := bytes(step.payload)):
            step.payload = Raw(with_strings_quoted(text, strings))
        if step.each is not UNSET and MARK in (text := bytes(step.each)):
            step.each = Raw(with_strings_quoted(text, strings))
        _quote(step.workflow or (), strings)
