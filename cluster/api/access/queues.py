"""What a key of some queues sees and does: its own queues, as if there were no others.

Routes that are not for such keys at all say so in `rights`.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.actors.services import Services
from cluster.api.access.principals import WHO
from cluster.api.access.tenants import own, shown
from cluster.api.errors import ProblemError
from cluster.machine import views
from cluster.machine.commands import JobGroup
from cluster.machine.views import JobFilter

ANY = "*"
APART = "\x1f"  # in no name of a queue


def queue_problem(queue: str) -> ProblemError | None:
    """Why who asks has no business in this queue."""
    who = WHO.get()
    if who.sees(queue):
        return None
    detail = f"this key is not for queue {queue!r:.250}, but for {_listed(who.queues)}"
    meant = [name for name in who.queues if name.partition(".")[2] in (queue, ANY)]
    if meant and not who.tenant and "." not in queue:
        tenant = min(meant).partition(".")[0]
        detail += (
            f". The key belongs to no tenant, so it must name queues in full. Write "
            f"{f'{tenant}.{queue}'!r:.250}, or use a key made with `--tenant {tenant}`"
        )
    return ProblemError("forbidden", detail)


def require_queue(queue: str) -> None:
    """Raises the problem."""
    problem = queue_problem(queue)
    if problem is not None:
        raise problem


def require_asked(queue: str) -> None:
    """Raises the problem for a queue that a list is to be of; none is named: all that are seen."""
    if queue:
        require_queue(queue)


def only_own(wanted: JobFilter) -> JobFilter:
    """Among the jobs that are for who asks, so that nobody looks through those of others for him.
    Raises the problem as `require_asked`."""
    require_asked(wanted.queue)
    seen = WHO.get().seen
    return wanted if seen is None or wanted.queue else replace(wanted, queues=seen)


def offered(queues: Sequence[str]) -> tuple[str, ...]:
    """The queues that a worker serves: of "all", those of its key. Raises the problem."""
    who = WHO.get()
    if who.queues and ANY in queues:
        if who.beginnings:
            raise ProblemError(
                "forbidden", "this key is not for all queues: name those that the worker serves"
            )
        return tuple(sorted(who.queues))
    named = tuple(map(own, queues))
    for queue in named:
        require_queue(queue)
    return named


def sees_worker(services: Services, worker_id: int) -> bool:
    """Whether the worker serves no queue but those of who asks. Nobody sees one that is not
    there."""
    view = views.worker(services.raft.state, worker_id)
    return view is not None and all(map(WHO.get().sees, view.spec.queues))


def hide_others(services: Services, job_ids: Sequence[int | None]) -> list[int | None]:
    """None in place of live jobs and dead letters that are not for who asks."""
    who, state = WHO.get(), services.raft.state
    if not who.queues:
        return list(job_ids)

    def seen(job_id: int) -> bool:
        queue = views.queue_of(state, job_id)
        return queue is None or who.sees(queue)

    return [i if i is not None and seen(i) else None for i in job_ids]


def apart(group: JobGroup) -> JobGroup:
    """Unique keys of who knows some queues only are apart for each queue: they could find, and
    replace, jobs of others."""
    if group.unique_keys is None or not WHO.get().queues:
        return group
    queue = group.spec.queue
    return replace(group, unique_keys=[key and keys_apart(queue, key) for key in group.unique_keys])


def keys_apart(queue: str, key: str) -> str:
    return _beginning(queue) + key


def unique_key_of(queue: str, stored: str) -> str:
    """A unique key as it was given."""
    return stored.removeprefix(_beginning(queue)) if APART in stored else stored


def request_key_of(key: str) -> str:
    """The same for idempotency keys: nobody is told what another one was answered."""
    who = WHO.get()
    return f"{who.id}{APART}{key}" if who.queues else key


def key_known_as(key: str) -> str:
    """What the key of a workflow is in the cluster: a tenant's is apart from all others, and so is
    that of a key for some queues."""
    return own(key) if WHO.get().prefix or not key else request_key_of(key)


def key_as_given(known: str) -> str:
    return shown(known).rpartition(APART)[2]


def require_schedule(services: Services, schedule_id: str) -> None:
    """Raises ProblemError for a schedule of a queue that is not for who asks."""
    view = views.schedule(services.raft.state, schedule_id)
    if view is not None and not WHO.get().sees(view.spec.queue):
        raise ProblemError(
            "forbidden",
            f"schedule {schedule_id!r:.130} is in a queue that this key is not for: choose another "
            "id, or use a key for that queue",
        )


def _beginning(queue: str) -> str:
    return f"{queue}{APART}"


def _listed(queues: frozenset[str]) -> str:
    return ", ".join(sorted(queues))
