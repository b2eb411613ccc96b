"""The rules for a restored cluster, in addition to those in judge/guarantees.py."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from chaos.live.clients.request_log import CLOCK_MS, Told
from chaos.live.judge import guarantees
from chaos.live.judge.history import ENDED, Fault
from chaos.live.judge.observed_state import Seen, SeenJob

LOST = SeenJob("", "", 0)


@dataclass(frozen=True)
class Base:
    """The full backup that a restore started from. Without history, it may lack jobs that had
    already ended."""

    index: int = 0
    now_ms: int = 0
    has_history: bool = True


@dataclass(frozen=True)
class Scene(guarantees.Scene):
    """A restored cluster."""

    base: Base = Base()

    def may_lack(self, job_id: str) -> bool:
        """Whether the job can have ended before a backup without history was taken."""
        if self.base.has_history:
            return False
        by_ms = self.base.now_ms + CLOCK_MS
        for life in self.lives:
            if any(
                act.window.sent <= by_ms for act in life.acts[job_id] if act.is_done is not False
            ):
                return True
        lives = [life for life in self.lives if job_id in life.runs]
        if not lives:
            return False
        life = lives[-1]
        last = max(life.runs[job_id], key=lambda run: run.attempt)
        is_over = last.outcome != "completes" or life.told.ended_ms(last) <= by_ms
        return life.told.begun_ms(last) <= by_ms and is_over


def later(scene: Scene) -> Iterator[Fault]:
    """No job is completed whose run ended after the restore point."""
    last = scene.lives[-1]
    for job_id, job in scene.seen.jobs.items():
        for run in last.runs.get(job_id, ()) if job.status == "completed" else ():
            ended_ms = last.told.ended_ms(run)
            if run.attempt == job.attempt and ended_ms > last.cut.now + CLOCK_MS:
                text = f"job {job_id} ended after the restore point: {ended_ms}"
                yield Fault("later", text)


def retried(scene: Scene) -> Iterator[Fault]:
    """No job is running, no attempt number is reused, and no job with retries left has failed."""
    if scene.seen.workers:
        yield Fault("retried", f"{scene.seen.workers} old workers are still registered")
    for job_id, job in scene.seen.jobs.items():
        if job.status == "running":
            yield Fault("retried", f"job {job_id} is running without a worker")
        if job.status == "failed" and not _may_fail(job):
            yield Fault("retried", f"job {job_id} failed with retries left: {job}")
    for life in scene.lives:
        for run in life.told.runs:
            job_id = run.job_id
            if life.told.begun_ms(run) > life.cut.now - CLOCK_MS:
                continue
            found = scene.seen.jobs.get(job_id)
            if found is None and not scene.may_lack(job_id):
                yield Fault("retried", f"job {job_id} is lost, though attempt {run.attempt} began")
            elif found is not None and found.attempt < run.attempt:
                yield Fault("retried", f"attempt {run.attempt} of job {job_id} would be reused")


def _may_fail(job: SeenJob) -> bool:
    return bool(job.schedule_id) or "doomed" in str(job.mark).split()


def apart(one: Told, other: Told) -> Iterator[Fault]:
    """Two incarnations never reuse an attempt number or a schedule version, because a worker or
    client of the lost one may still present it."""
    both = {(run.job_id, run.attempt) for run in one.runs}
    for job_id, attempt in sorted(both & {(run.job_id, run.attempt) for run in other.runs}):
        yield Fault("apart", f"attempt {attempt} of job {job_id} ran in both incarnations")
    for name in sorted(one.schedules.keys() & other.schedules.keys()):
        known = {each.version: each.content for each in one.schedules[name] if each.content}
        for each in other.schedules[name]:
            before = known.get(each.version) if each.content else None
            if before is not None and before[0] != each.content[0]:  # a pause keeps the version
                text = f"version {each.version} of {name} was reused: {each.content} and {before}"
                yield Fault("apart", text)


RULES: tuple[Callable[[Scene], Iterator[Fault]], ...] = (*guarantees.PROMISES, later, retried)


def judge(scene: Scene) -> list[Fault]:
    """Returns the violations of all rules."""
    return [fault for rule in RULES for fault in rule(scene)]


def alike(one: Seen, other: Seen) -> Iterator[Fault]:
    """Two restores to the same index differ only in old history, whichever backups they use."""
    for job_id in sorted(one.jobs.keys() | other.jobs.keys()):
        first, second = one.jobs.get(job_id), other.jobs.get(job_id)
        is_past = (first or second or LOST).status in ENDED
        if first != second and not (is_past and None in (first, second)):
            yield Fault("alike", f"job {job_id} differs between restores: {first} and {second}")
    for name in ("schedules", "calendars", "requests", "uniques", "next_job_id"):
        if getattr(one, name) != getattr(other, name):
            text = f"{name}: restores differ, {getattr(one, name)} and {getattr(other, name)}"
            yield Fault("alike", text)
