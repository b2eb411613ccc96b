"""No user text of an encrypted tenant is readable on disk, or by keys that may not read payloads.

A distinct marker is put into every field of every request that takes text. A field whose marker is
found has to be named in `PLAIN`, as it is in docs/reference/access.md.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from conformance_examples import (
    Prepared,
    prepared,
    routes,
    succeeded,
    text_fields,
    writes_of,
)
from conformance_site import ENCRYPTED, Caller, Site
from disk_markers import MARKER, markers_on_disk

from cluster.actors.payloads import command_encryption
from cluster.api.auth import auth_middleware
from cluster.machine.stored.hooks.commands import PublishEvent
from tests import nightly

NAME = "It names something, and the state machine has to compare it."
NOTE = "Notes are for operators, who may not read payloads."
PLAIN: dict[str, str] = {
    **dict.fromkeys(
        (
            "name", "queue", "queues", "task", "tasks", "id", "event", "events", "owner", "lock",
            "lock_owners", "locks", "source", "tenants", "release", "fair_by", "sticky_by",
            "pointer", "schedule", "checkin", "topic", "tenant", "delete", "delete_prefixes",
            "accept",
        ),
        NAME,
    ),
    **dict.fromkeys(
        ("key", "keys", "unique_key", "tags", "labels", "requires", "avoids", "prefers"),
        "Keys, tags and labels decide what runs where, and lists filter by them.",
    ),
    **dict.fromkeys(("note", "description", "metadata", "reason"), NOTE),
    "type": "It is a digest of a parameter's type, by which versions of a task are compared.",
    "contract": "It has digests and the names of parameters, and decides where a job runs.",
    "error_type": "Dead letters are grouped by it.",
}  # fmt: skip
# Places that differ from the rule for their field's name: route, then JSON pointer.
ALWAYS_HIDDEN = {"POST /v1/steps /moves/0/name", "POST /v1/steps /moves/0/question/note"}
# Text that is not readable on disk, but is shown to keys without payloads all the same.
SHOWN: dict[str, str] = {
    "POST /v1/steps /moves/0/name": "Operators see which step a function has reached.",
    "PUT /v1/jobs/{job_id}/progress /message": "It is a status line for operators, like a note.",
    "POST /v1/tasks /tasks/key_paths/0/0": "It is the name of a parameter.",
    "POST /v1/tasks /tasks/shard_by": "It is the name of a limit key.",
    **{
        f"POST /v1/apps/{{name}}/{route} /manifest/tasks/{field}": "Callers need this type."
        for route in ("deploy", "versions")
        for field in ("result", "exact/result", "exact/written")
    },
}
NOT_READ: dict[str, str] = {
    "GET /v1/workers/stream": "It is the socket of workers, which a viewer cannot open.",
    "GET /v1/forecast": "It forks the node, and tells of nothing but counts and names.",
}
PLACEHOLDER = "mark0000x"


async def say_everywhere(caller: Caller, only: str = "") -> tuple[dict[bytes, str], list[Prepared]]:
    """Sends a marker in each text field. Returns the accepted markers' places and the requests."""
    places: dict[bytes, str] = {}
    done = []
    for route in writes_of(caller):
        if only not in route:
            continue
        for field in text_fields(route, PLACEHOLDER):
            place = f"{route} /{'/'.join(map(str, field.pointer))}"
            if field.name in PLAIN and place not in ALWAYS_HIDDEN:
                continue
            marker = f"mark{next(caller.site.numbers):04}x"
            body = json.loads(json.dumps(field.body).replace(PLACEHOLDER, marker))
            request = await prepared(route, caller, _in_queue(body) if caller.prefix else body)
            if succeeded(answer := await request.send(caller)):
                places[marker.encode()] = place
                done.append(request._replace(names=request.names | _ids_in(route, answer.raw)))
    return places, done


def _in_queue(value: Any, field: str = "") -> Any:
    """Gives each nested job a queue. For a key without a tenant, `default` is no tenant's."""
    if isinstance(value, list):
        return [_in_queue(each, "step" if field in ("steps", "workflow") else "") for each in value]
    if not isinstance(value, dict):
        return value
    is_job = (
        field in ("job", "step", "on_success", "on_failure", "undo") and "workflow" not in value
    )
    inner = {name: _in_queue(each, name) for name, each in value.items()}
    return {"queue": "{queue}", **inner} if is_job else inner


def _ids_in(route: str, answer: bytes) -> dict[str, str]:
    """Returns the id of the resource that a request created, keyed by its placeholder."""
    found = re.search(rb'"(?:job_id|id|first_id)":"([^"]+)"', answer)
    kind = route.split("/")[2].removesuffix("s")
    name = f"{kind}_id" if route in ("POST /v1/workflows", "POST /v1/schedules") else "job_id"
    # An erasure repeats the ids that it has not found.
    return {name: found[1].decode()} if found and not MARKER.search(found[1]) else {}


async def disk_faults(site: Site, tenant: str, only: str = "") -> dict[str, list[str]]:
    """Returns, for each place in a request, the media in which its text is readable."""
    places, _ = await say_everywhere(await site.tenant(tenant), only)
    faults: dict[str, list[str]] = {}
    for medium, markers in (await markers_on_disk(site)).items():
        for marker in markers:
            faults.setdefault(places.get(marker, "a refused request"), []).append(medium)
    return dict(sorted(faults.items()))


@pytest.mark.real
@pytest.mark.usefixtures("every_way")
async def test_no_text_of_an_encrypted_tenant_is_readable_on_disk(site: Site) -> None:
    faults = await disk_faults(site, ENCRYPTED)
    assert not faults, "\n".join(f"{place} is in {media}" for place, media in faults.items())


@pytest.mark.real
async def test_the_text_of_a_plain_tenant_is_found_in_every_medium(site: Site) -> None:
    faults = await disk_faults(site, "plaintenant", "POST /v1/jobs")
    assert sorted(faults["POST /v1/jobs /payload"]) == ["backup", "history", "journal", "snapshot"]


@pytest.mark.real
async def test_a_planted_field_that_is_not_encrypted_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(command_encryption.SEALED_FIELDS, PublishEvent, ())
    assert "POST /v1/events/{name} /payload" in await disk_faults(site, ENCRYPTED, "/v1/events")


# -- keys that may not read payloads -------------------------------------------------------------


def _reads(done: list[Prepared]) -> Iterator[str]:
    """Yields the path of every GET route, for each subject of the requests that fits the route."""
    for route in routes("GET"):
        path = route.split()[1]
        wanted, resource = set(re.findall(r"\{(\w+)\}", path)), path.partition("{")[0]
        if route in NOT_READ or "link" in wanted or "secret" in wanted:
            continue  # a link, or a check-in's address, is a credential by itself
        subjects = [
            each.names
            for each in done
            if wanted <= each.names.keys() and ("name" not in wanted or resource in each.path)
        ]
        for filled in dict.fromkeys(path.format(**names) for names in subjects):
            yield filled + ("?wait=0" if path.endswith("/result") else "")


async def viewer_faults(site: Site, tenant: str, only: str = "") -> dict[str, list[str]]:
    """Returns, for each place in a request, the routes that show its text to a viewer."""
    places, done = await say_everywhere(await site.tenant(tenant), only)
    viewers = await site.caller("viewer", tenant), await site.caller("viewer")
    faults: dict[str, set[str]] = {}
    for path in _reads(done):
        for viewer in viewers:
            answer = await viewer.request("GET", path)
            if answer.status == 200 and b'"next_cursor":"' in answer.raw:
                answer = await viewer.request("GET", f"{path}?limit=500")
            for marker in MARKER.findall(answer.raw):
                if (place := places.get(marker, "a refused request")) not in SHOWN:
                    faults.setdefault(place, set()).add(re.sub(r"/n?\d+", "/ID", path))
    return {place: sorted(paths) for place, paths in sorted(faults.items())}


@pytest.mark.parametrize("tenant", nightly.first(1, ["plaintenant", ENCRYPTED]))
@pytest.mark.usefixtures("every_way")
async def test_a_key_that_may_not_read_payloads_sees_no_text(site: Site, tenant: str) -> None:
    faults = await viewer_faults(site, tenant)
    assert not faults, "\n".join(f"{place} is in {paths}" for place, paths in faults.items())


async def test_a_planted_answer_that_is_not_redacted_is_found(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def as_it_is(answer: object) -> object:
        return answer

    monkeypatch.setattr(auth_middleware, "without_payloads", as_it_is)
    assert "POST /v1/schedules /payload" in await viewer_faults(
        site, "plaintenant", "POST /v1/schedules"
    )
