"""Limits the workers of a retired or undeployed release to the jobs that need them."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.stored.applications.rows import TaskCode, Version, application_of
from cluster.machine.stored.applications.standing import Standing, current_versions, standing_of
from cluster.machine.stored.jobs.requirements import Wants, release_of
from cluster.machine.stored.workers.capability_labels import VALUE, version_label
from quorate.wire.applications import VERSION_LABEL
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

if TYPE_CHECKING:
    from cluster.machine.state import State


class Code(NamedTuple):
    """The version and release that a worker of an application runs."""

    version: str
    release: str

    def standing(self, state: State) -> Standing:
        return standing_of(state, {VERSION_LABEL: self.version})


def code_of(labels: Mapping[str, str]) -> Code | None:
    version = labels.get(VERSION_LABEL)
    return Code(version, labels.get(RELEASE_LABEL, "")) if version else None


class Successor(NamedTuple):
    """A current version, with the queues that its code names and that its workers have served."""

    label: tuple[str, str]
    tasks: Mapping[str, TaskCode]
    named_queues: frozenset[str]
    served_queues: frozenset[str]


class Restriction(NamedTuple):
    """What the workers of `code` may take. Only a retired release has `successors`."""

    code: Code
    tasks: Mapping[str, TaskCode]
    successors: tuple[Successor, ...] | None

    def allows(self, lane: tuple[str, str], wants: Wants | None) -> bool:
        if self.code.release and release_of(wants) == self.code.release:
            return True
        if self.successors is None:
            return False
        queue, task = lane
        # No version declares a built-in task, but every version runs it.
        able = [each for each in self.successors if task in each.tasks or task not in self.tasks]
        serving = [each for each in able if not each.served_queues.isdisjoint((queue, "*"))]
        serving = serving or [each for each in able if queue in each.named_queues]
        # One refusal stands for the release, because some of its versions may have no worker.
        avoids = wants.avoids if wants is not None else ()
        return not serving or any(each.label in avoids for each in serving)

    @property
    def reason(self) -> str:
        """Why a job waits that only these workers offer."""
        release = self.code.release
        workers = (
            f"its workers of release {release}" if release else "its workers without a release"
        )
        if self.successors is not None:
            return f"{workers} are retired: start a worker of the current release"
        return (
            f"{workers} run code that was never deployed: run `quorate apps deploy` with that "
            "code, or start a worker of the current release"
        )


def restriction_of(state: State, code: Code) -> Restriction | None:
    """Return None if the workers of this code may take any job."""
    standing, versions = code.standing(state), state.tables.versions
    if standing not in (Standing.RETIRED, Standing.UNDEPLOYED):
        return None
    own = versions.find(code.version)
    if standing is Standing.UNDEPLOYED or own is None:
        return Restriction(code, {}, None)
    current = map(versions.find, current_versions(state, application_of(code.version)))
    successors = [_successor(each, own) for each in current if each is not None]
    return Restriction(code, own.outline.tasks, tuple(successors))


def _successor(version: Version, retired: Version) -> Successor:
    served = frozenset(version.served)
    if "*" not in retired.served:  # So a new private queue changes no restriction.
        served &= {"*", *retired.served}
    label = version_label(version.name), VALUE
    return Successor(label, version.outline.tasks, frozenset(version.outline.queues), served)
