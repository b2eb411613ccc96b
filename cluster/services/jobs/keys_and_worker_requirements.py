"""Reads a job's keys (for limits and fairness) and its worker requirements (resources, labels and
release) from a request. Most jobs have neither."""

from collections.abc import Mapping, Sequence
from operator import attrgetter

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants, release_of, with_release
from cluster.machine.stored.jobs.rows import KEYS_MAX, GivenCost, JobKey, KeySet
from cluster.machine.views import JobView
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import check_label, validation_error
from quorate.wire.jobs import JobChangesRequest, JobPatchRequest, JobRequest
from quorate.wire.parsing.app_release_label import ANY, RELEASE_LABEL, SAME
from quorate.wire.parsing.job_fields import LaterRequest

PLACEMENT = Wants.__struct_fields__
NEEDS = ("keys", "costs", *PLACEMENT, "release")
SIDE_TABLE_FIELDS = (*NEEDS, "description", "metadata")
_side_table_values, _NONE = attrgetter(*SIDE_TABLE_FIELDS), (None,) * len(SIDE_TABLE_FIELDS)
_needs, _NO_NEEDS = attrgetter(*NEEDS), (None,) * len(NEEDS)
_placement, _NO_PLACEMENT = attrgetter(*PLACEMENT), (None,) * len(PLACEMENT)

Keyed = LaterRequest | JobPatchRequest


def has_side_table_fields(request: JobRequest) -> bool:
    """Returns whether the request has keys, worker requirements, a description or metadata."""
    return _side_table_values(request) != _NONE


def has_keys_or_requirements(request: JobRequest) -> bool:
    """Returns whether the request has keys or worker requirements."""
    return _needs(request) != _NO_NEEDS


def are_fast_decoded(requests: Sequence[JobRequest | ProblemError]) -> bool:
    """Returns whether all requests were decoded without error by a fast, reduced-field decoder."""
    kinds = set(map(type, requests))
    return bool(kinds) and not any(issubclass(kind, JobRequest | ProblemError) for kind in kinds)


def transpose_keys(keys: Sequence[Mapping[str, str]]) -> Yielding[dict[str, list[str]] | None]:
    """Transposes the jobs' keys into one list of values per name. Returns None unless all jobs have
    the same names."""
    names = keys[0].keys()
    if set(map(len, keys)) != {len(names)}:
        return None
    columns: dict[str, list[str]] = {}
    for name in sorted(names):
        yield
        try:
            columns[name] = [each[name] for each in keys]
        except KeyError:
            return None
    return columns


def keys_of(request: Keyed) -> KeySet | None:
    """Returns the request's keys and worker requirements, or None. Raises ProblemError."""
    return key_set_of(request, requirements_of(request))


def key_set_of(request: Keyed, wants: Wants | None) -> KeySet | None:
    """Returns the request's keys with requirements that are already validated."""
    keys = job_keys_of(request.keys or {}, request.costs or {})
    return KeySet(keys, wants) if keys or wants is not None else None


def job_keys_of(keys: Mapping[str, str], costs: Mapping[str, int]) -> tuple[JobKey, ...]:
    """Validates keys and costs, and returns them sorted by name. Raises ProblemError."""
    for name in costs:
        if name not in keys:
            raise validation_error(
                f"/costs/{name}",
                "a cost is given for a limit key, but the job has no such limit key: name it in "
                "`keys`, too",
            )
    if len(keys) > KEYS_MAX:
        detail = (
            f"the job has {len(keys)} keys, including those of its workflow: {KEYS_MAX} are allowed"
        )
        raise validation_error("/keys", detail)
    for name, value in keys.items():
        check_label(name, "/keys")
        check_label(value, f"/keys/{name}")
    return tuple(
        JobKey(with_tenant(name), value, int(costs.get(name, 1)), costs.get(name) is GivenCost.ONE)
        for name, value in sorted(keys.items())
    )


def requested_release(request: JobRequest | JobChangesRequest) -> str:
    """Returns the release that the request asks for, or "" for any. Raises ProblemError."""
    if request.release == SAME:
        message = (
            "`same` cannot be used over HTTP, because only the submitter knows its own release: "
            "write the name of the release here, as the Python client does"
        )
        raise validation_error("/release", message)
    if request.release in (None, ANY):
        return ""
    return check_label(request.release, "/release")


def key_set_of_clone(view: JobView, changes: JobChangesRequest) -> KeySet | None:
    """Returns the keys and requirements for a clone of this job. The clone is not pinned to the
    original's release unless `changes` asks for it. Raises ProblemError."""
    wants, release = view.wants, requested_release(changes)
    if release or release_of(wants):
        wants = with_release(wants, release)
    return KeySet(view.keys, wants) if view.keys or wants else None


def requirements_of(request: Keyed) -> Wants | None:
    """Returns the request's worker requirements, or None if it has none. Raises ProblemError."""
    if _placement(request) == _NO_PLACEMENT and getattr(request, "release", None) is None:
        return None
    resources, requires = request.resources or {}, request.requires or {}
    avoids = request.avoids or {}
    if isinstance(request, JobRequest | JobPatchRequest) and (
        release := requested_release(request)
    ):
        requires = {**requires, RELEASE_LABEL: release}
    for name, value in requires.items():
        if avoids.get(name) == value:
            raise validation_error(
                f"/avoids/{name}",
                "the job both requires and avoids this label, so no worker can run it",
            )
    for field in PLACEMENT:
        for name, value in (getattr(request, field) or {}).items():
            check_label(name, f"/{field}")
            if isinstance(value, str):
                check_label(value, f"/{field}/{name}")
    wants = Wants(
        tuple((name, round(amount * AMOUNT_SCALE)) for name, amount in sorted(resources.items())),
        tuple(sorted(requires.items())),
        tuple(sorted(avoids.items())),
        tuple(sorted((request.prefers or {}).items())),
    )
    return None if wants == Wants() else wants
