"""Checks a cluster against the responses that clients got, with one guarantee per function.

The guarantees also hold after a power loss or a restore. `Cut` marks where the surviving log ends.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from chaos.live.clients.request_log import Act, Cut, Submission, Told, Version
from chaos.live.judge.history import ENDED, Fault
from chaos.live.judge.observed_state import Seen
from quorate.contrib.drill.worker_attempt_log import Run


class Life:
    """One incarnation of a cluster: its clients' record, and the cut at which the next began."""

    def __init__(self, told: Told, cut: Cut) -> None:
        self.told = told
        self.cut = cut
        self.runs: dict[str, list[Run]] = told.runs_by_job()
        self.acts: dict[str, list[Act]] = defaultdict(list)
        for act in told.acts:
            self.acts[act.job_id].append(act)


@dataclass(frozen=True)
class Scene:
    """A cluster's observed state, and the incarnations that it comes from, oldest first. With
    `is_partial`, the state may lack finished jobs."""

    lives: list[Life]
    seen: Seen
    is_partial: bool = False

    def may_lack(self, job_id: str) -> bool:
        return self.is_partial

    def was_done(self, kind: str, job_id: str) -> bool:
        """Whether this action may have been applied to the job before the cut."""
        return any(
            act.kind == kind and act.is_done is not False and not life.cut.lacks(act.window)
            for life in self.lives
            for act in life.acts[job_id]
        )


def acknowledged(scene: Scene) -> Iterator[Fault]:
    """Every job that was acknowledged at or before the cut exists, with its submitted payload."""
    for life in scene.lives:
        for one in life.told.submissions:
            if one.existed or not life.cut.has(one.window):
                continue
            for job_id, mark in zip(one.ids, one.marks, strict=False):
                job = scene.seen.jobs.get(job_id)
                if job is None and not scene.may_lack(job_id):
                    text = f"job {job_id} ({mark:.40}) is lost: {one.window}"
                    yield Fault("acknowledged", text, job_id)
                elif job is not None and job.mark != mark:
                    text = f"job {job_id} has payload {job.mark}, not {mark}"
                    yield Fault("acknowledged", text, job_id)


def asked(scene: Scene) -> Iterator[Fault]:
    """Every job was submitted by a client, not after the cut, and exists only once."""
    by_mark: dict[str, tuple[Life, Submission]] = {
        mark: (life, one)
        for life in scene.lives
        for one in life.told.submissions
        for mark in one.marks
    }
    made: dict[str, str] = {}
    for job_id, job in scene.seen.jobs.items():
        if job.schedule_id:
            continue
        life, one = by_mark.get(job.mark, (None, None))
        text = f"{job.mark!s:.40}"
        if life is None or one is None:
            yield Fault("asked", f"no client submitted job {job_id} ({text})", job_id)
        elif life.cut.lacks(one.window):
            text = f"job {job_id} ({text}) postdates the recovery point: {one.window}"
            yield Fault("asked", text, job_id)
        if made.setdefault(job.mark, job_id) != job_id:
            yield Fault("asked", f"jobs {made[job.mark]} and {job_id} duplicate {text}", job_id)


def ended(scene: Scene) -> Iterator[Fault]:
    """A job keeps the outcome that a client saw, and an acknowledged cancellation holds."""
    for life in scene.lives:
        for one in life.told.endings:
            job_id, job = one.job_id, scene.seen.jobs.get(one.job_id)
            if not life.cut.has(one.window):
                continue
            if one.status == "failed" and scene.was_done("replay", job_id):
                continue
            if job is None:
                if not scene.may_lack(job_id):
                    text = f"job {job_id} ({one.status}) is lost: {one.window}"
                    yield Fault("ended", text, job_id)
            elif (job.status, job.attempt, job.output) != (one.status, one.attempt, one.output):
                yield Fault("ended", f"job {job_id} is {job}, but a client saw {one}", job_id)
        for act in life.told.acts:
            job = scene.seen.jobs.get(act.job_id)
            if act.kind != "cancel" or not act.is_done or not life.cut.has(act.window):
                continue
            if job is not None and job.status != "cancelled":
                yield Fault("ended", f"job {act.job_id} was cancelled, but is {job}", act.job_id)


def definitions(scene: Scene) -> Iterator[Fault]:
    """Schedules and calendars keep their content. Their versions may grow but never decrease."""
    kinds = (("schedule", scene.seen.schedules), ("calendar", scene.seen.calendars))
    for what, found in kinds:
        stories = [
            (life.told.schedules if what == "schedule" else life.told.calendars, life.cut)
            for life in scene.lives
        ]
        known = {name for named, _ in stories for name in named}
        for name in sorted(known):
            possible: list[Version | None] = [None]
            for named, cut in stories:
                possible = _possible(named.get(name, []), cut, possible)
            if not any(_fits(each, found.get(name)) for each in possible):
                text = f"{what} {name} is {found.get(name)}, expected one of {possible}"
                yield Fault("definitions", text)
        for name in found.keys() - known:
            yield Fault("definitions", f"no client created the {what} {name}")


def _possible(story: list[Version], cut: Cut, before: list[Version | None]) -> list[Version | None]:
    """Returns the versions that may be current: the last one acknowledged before the cut (or those
    from `before` this incarnation), and later ones that may have been applied."""
    sure = [at for at, version in enumerate(story) if cut.has(version.window)]
    last = sure[-1] if sure else -1
    rest = [version for version in story[last + 1 :] if not cut.lacks(version.window)]
    return [*([story[last]] if sure else before), *rest]


def _fits(possible: Version | None, found: tuple[object, int] | None) -> bool:
    if possible is not None and possible.is_unknown:
        return True
    if possible is None or possible.content is None:
        return found is None
    return found is not None and found[0] == possible.content and found[1] >= possible.version


def keys(scene: Scene) -> Iterator[Fault]:
    """Repeated requests get the same ids, and an unfinished job alone holds its unique key."""
    seen = scene.seen
    holders: dict[str, str] = {}
    for job_id, job in seen.jobs.items():
        if not job.unique_key or job.status in ENDED:
            continue
        if holders.setdefault(job.unique_key, job_id) != job_id:
            text = f"jobs {holders[job.unique_key]} and {job_id} share a unique key"
            yield Fault("keys", text, job_id)
        if seen.uniques is not None and seen.uniques.get(job.unique_key) != job_id:
            text = f"job {job_id} does not hold its unique key {job.unique_key}"
            yield Fault("keys", text, job_id)
    for life in scene.lives:
        for one in life.told.submissions:
            if len(set(one.answers)) > 1:
                text = f"request {one.key} got different ids: {one.answers}"
                yield Fault("keys", text)
            if one.answers and len(one.ids) != len(one.marks):
                yield Fault("keys", f"request {one.key} for {len(one.marks)} jobs got {one.ids}")
            if seen.requests is None or not one.ids or not life.cut.has(one.window):
                continue
            if seen.requests.get(one.key) != one.ids:
                text = f"request {one.key} returned {one.ids}, but now {seen.requests.get(one.key)}"
                yield Fault("keys", text)


def numbers(scene: Scene) -> Iterator[Fault]:
    """No job id that a client or worker has seen is ever reused."""
    if scene.seen.next_job_id is None:
        return
    told = max((int(job_id) for life in scene.lives for job_id in life.told.ids), default=0)
    if scene.seen.next_job_id <= told:
        yield Fault("numbers", f"the next id is {scene.seen.next_job_id}, but {told} was issued")


PROMISES: tuple[Callable[[Scene], Iterator[Fault]], ...] = (
    acknowledged, asked, ended, definitions, keys, numbers,
)  # fmt: skip


def broken(scene: Scene) -> list[Fault]:
    """Returns the violations of all guarantees."""
    return [fault for rule in PROMISES for fault in rule(scene)]
