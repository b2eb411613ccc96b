"""The stored values of locks."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Ms

NAME_CHARACTERS_MAX = 200

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]


class Waiting(Struct, array_like=True, frozen=True, gc=False):
    """An owner that waits for a lock until `until_ms`. `ticket` identifies the wait, and is an id
    that no job has."""

    owner: Name
    ttl_ms: Ms
    until_ms: Ms
    ticket: int


class Holder(Struct, array_like=True, frozen=True, gc=False):
    """An owner that holds a lock. `ttl_ms` is 0 for a job, which holds it until its attempt
    ends."""

    owner: Name
    fence: int
    ttl_ms: Ms
    expires_ms: Ms
    since_ms: Ms
    places: Count = 1

    @property
    def job_id(self) -> int:
        """The job that got the lock with its assignment. It is 0 if the holder has a lease, or if
        the lock lingers after that job's end."""
        is_job = not self.ttl_ms and self.owner.startswith("job ")
        return int(self.owner.removeprefix("job ")) if is_job else 0


class Lock(Struct, array_like=True, frozen=True, gc=False):
    """A lock with `size` places. `holders` are in order of arrival. `queue` is empty unless all
    places are taken."""

    name: Name
    holders: tuple[Holder, ...] = ()
    queue: tuple[Waiting, ...] = ()
    size: Count = 1

    @property
    def free(self) -> int:
        """The number of free places. It is negative if the lock was shrunk while it was held."""
        return self.size - sum(holder.places for holder in self.holders)

    def find(self, owner: str) -> Holder | None:
        return next((holder for holder in self.holders if holder.owner == owner), None)

    def has_room(self, places: int) -> bool:
        """Return whether this many places are free. A request for more than `size` needs all
        places."""
        return self.free >= min(places, self.size)
