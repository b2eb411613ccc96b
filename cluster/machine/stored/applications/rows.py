"""The stored values of applications."""

from typing import Literal, NamedTuple

from msgspec import Struct

from cluster.machine.base.named_resources import ResourceName
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.limits.rows import Limit

RANKS_REMEMBERED = 1_000  # per application, of the versions that were dropped
WORKERS_REMEMBERED = 10_000  # per application
ITEM_BYTES = 300  # of a task or step in an outline

OwnedKind = Literal["schedule", "rule", "template"]
ReleaseState = Literal["current", "canary", "earlier", "retired"]

CalledKind = Literal["task", "workflow"]


class Parameter(Struct, array_like=True, frozen=True, gc=False):
    name: str
    type: str
    is_optional: bool


class TaskCode(Struct, array_like=True, frozen=True, gc=False):
    """A task's declared queue, parameters, and a digest of its default options."""

    queue: str
    parameters: tuple[Parameter, ...]
    options: str
    contract: str = ""


class StepCode(Struct, array_like=True, frozen=True, gc=False):
    """What decides the result of a workflow's step. `conditions` and `payload` are digests, and
    `payload` is empty unless the code fixes it."""

    task: str
    inputs: tuple[str, ...]
    after: tuple[tuple[str, str], ...]
    conditions: str
    payload: str


class Outline(Struct, array_like=True, frozen=True, gc=False):
    """The part of a manifest with which stored work is compared. It holds names and digests, so it
    is not encrypted. `schedules` has a digest of what each schedule's job is called with.
    `continuing` names the workflows that are declared with `continue_runs`. `limits` has the
    declared limits, under the names by which an operator would limit their tasks and keys."""

    queues: tuple[str, ...] = ()
    tasks: dict[str, TaskCode] = {}
    schedules: dict[str, str] = {}
    graphs: dict[str, dict[str, StepCode]] = {}
    continuing: tuple[str, ...] = ()
    limits: tuple[Limit, ...] = ()


class Version(Struct, array_like=True, frozen=True, gc=False):
    """A version, named `application@id`. A version that was first announced later has a higher
    `rank`. `served` has the queues of its workers, and `allowed` those of their API keys, or
    nothing if a key covers all queues. `crashes` counts its workers that were lost."""

    name: ResourceName
    release: str
    manifest: bytes
    outline: Outline
    served: tuple[str, ...]
    allowed: tuple[str, ...]
    created_by: str = ""
    rank: Count = 0
    created_ms: Ms = 0
    completed: int = 0
    failed: int = 0
    crashes: int = 0

    @property
    def release_name(self) -> str:
        """A version without a release is a release of its own."""
        return self.release or self.id

    def has_lane(self, queue: str, task: str) -> bool:
        """Return whether the code has this task, and names or serves this queue."""
        if task not in self.outline.tasks:
            return False
        return queue in self.outline.queues or queue in self.served or "*" in self.served

    @property
    def application(self) -> str:
        return application_of(self.name)

    @property
    def id(self) -> str:
        return self.name.rpartition("@")[2]

    @property
    def size(self) -> int:
        items = len(self.outline.tasks) + sum(map(len, self.outline.graphs.values()))
        return len(self.manifest) + ITEM_BYTES * (1 + items)


def application_of(version_name: str) -> str:
    return version_name.rpartition("@")[0]


class Owned(Struct, array_like=True, frozen=True, gc=False):
    """A definition of an application. The code calls it `name`, and its row is `stored_as`.

    `stopped_ms` is when it left the code, or 0. `was_running` says that a schedule was paused for
    that reason alone, so it resumes when it returns. If the definition applies although the current
    version lacks it, `kept_for` names the version that declares it."""

    kind: OwnedKind
    name: str
    stored_as: str
    stopped_ms: Ms = 0
    was_running: bool = False
    kept_for: str = ""


class Release(Struct, array_like=True, frozen=True, gc=False):
    name: str
    state: ReleaseState


class Deploy(Struct, array_like=True, frozen=True, gc=False):
    version_id: str
    release: str
    at_ms: Ms


class Application(Struct, array_like=True, frozen=True, gc=False):
    """An application. `current` and `pinned` are names of versions. `served` has the queues for
    which the current version's task defaults are stored. `version` counts the row's changes.

    `private` has those of the served queues that the code does not name, without their tenant.
    There may be one for each machine, so the defaults of each task do not repeat them.

    `releases` is empty until the first `apps deploy`, and `accepted` has the findings that the
    current release's deploy has accepted. `pools` names the versions whose definitions apply beside
    the current version's. `dropped_ranks` has the id and rank of versions that were dropped."""

    name: ResourceName
    current: str = ""
    pinned: str = ""
    served: tuple[str, ...] = ()
    owned: tuple[Owned, ...] = ()
    deploys: tuple[Deploy, ...] = ()
    last_rank: Count = 0
    version: Count = 0
    private: tuple[str, ...] = ()
    releases: tuple[Release, ...] = ()
    accepted: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    dropped_ranks: tuple[tuple[str, int], ...] = ()

    def state_of(self, release: str) -> ReleaseState | None:
        return next((each.state for each in reversed(self.releases) if each.name == release), None)


class WorkerVersion(Struct, array_like=True, frozen=True, gc=False):
    worker_id: int
    version: str
    release: str


class ChosenGraph(Struct, array_like=True, frozen=True, gc=False):
    workflow_id: int


Key = tuple[str, CalledKind, str]


class OwnCall(Struct, array_like=True, frozen=True, gc=False):
    """`has_run` says that the application has started the task or workflow at least once."""

    application: str
    kind: CalledKind
    name: str
    has_run: bool = False

    @property
    def key(self) -> Key:
        return self.application, self.kind, self.name


class LaneOwner(NamedTuple):
    """The current version that has a task in a queue, and the contract that it assigns."""

    version: str = ""
    contract: str = ""
