"""Measures the values that alerts watch, from the replicated state and the leader's counters."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from functools import cached_property
from math import ceil

from msgspec.structs import replace

from cluster.actors.alerts.conditions_and_transitions import MetricReading
from cluster.actors.applications.stranded_work import Stranded
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.payloads.encryption_envelopes import MARK
from cluster.machine import views
from cluster.machine.reducers.alerts.checkins import checkins
from cluster.machine.reducers.ledgers.updates import ledger_of
from cluster.machine.reducers.queues.notification_counts import notifications_in
from cluster.machine.state import State
from cluster.machine.stored.alerts.rows import Alert, Cause, Checkin
from cluster.machine.stored.alerts.tables import PROBLEM_CONDITIONS
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.tables import QueueRow
from cluster.projections.outcome_counts_for_alerts import AlertSubject, OutcomeTracker, subjects_of
lazy from cluster.actors.alerts.anomaly_baselines import Baseline
lazy from cluster.actors.alerts.overdue_attempts import OverdueTask
lazy from cluster.machine.stored.workers.rows import WorkerRow

QUEUE, NOTIFY = (
    NOTIFICATION_LANE  # The queue and task of notification jobs. See `notification_worker`.
)
RATE_JOBS_MIN = 10  # With fewer finished jobs, the failure rate is reported as 0.
SUCCESS_INTERVAL_FRACTION, SUCCESS_INTERVAL_MIN_MS = 0.02, 10_000
RUN_FAILED = "its last run failed"
NAMED_MAX = 20
DAY_MS = 86_400_000
STRANDED_NAMED_MAX = 3
OVERDUE_NAMED_MAX = 3
REPORT_GRACE_MS = 30_000  # After a failover, check-in clients retry within this time.
UNITS = ((86_400, "d"), (3_600, "h"), (60, "min"))


class AlertMeasurements:
    """The measurements for one round of alert evaluation. Values that several alerts need are
    computed once. `previous_round_ms` is the time of the previous round."""

    def __init__(
        self,
        state: State,
        ready: ReadyQueues,
        ended: OutcomeTracker,
        now_ms: int,
        previous_round_ms: int,
    ) -> None:
        self._state = state
        self._ready = ready
        self._outcomes = ended
        self._now_ms = now_ms
        self._previous_round_ms = previous_round_ms
        self.led_since_ms = -REPORT_GRACE_MS
        self.stranded_jobs: list[Stranded] = []  # Set only if an alert watches them.
        self.problems: dict[str, MetricReading] | None = None  # The same.
        self.overdue_tasks: list[OverdueTask] | None = None  # The same.
        self.baselines: Mapping[AlertSubject, Baseline] | None = (
            None  # None while they are unknown.
        )

    def names(self, alert: Alert) -> list[str]:
        """Return the names of all subjects that a wildcard alert could match."""
        if alert.scope == "schedule":
            return list(self._state.tables.schedules)
        if alert.scope == "checkin":
            return list(checkins(self._state).by_name)
        if alert.scope == "problem":
            return [subject for subject in self.problems or () if subject]
        if alert.watch == "stranded":
            return [*dict.fromkeys(each.queue for each in self.stranded_jobs)]
        if alert.watch == "overdue":
            names = [name for scope, name in self._overdue_by_subject if scope == alert.scope]
        elif alert.watch in ("waiting", "oldest"):
            names = list(self._queues)
        else:
            names = list(self._outcomes.subjects(alert.scope))
        return [name for name in names if (alert.scope, name) != ("task", NOTIFY)]

    @cached_property
    def _queues(self) -> dict[str, QueueRow]:
        """All queues. Their ready and running jobs are counted without alert notifications, which
        would trigger further alerts, and without the jobs that wait for a time window."""
        tables = self._state.tables
        queues = dict(tables.queues)
        if (row := queues.get(QUEUE)) is not None:
            notifications = notifications_in(tables, row)
            ready = row.ready - notifications.ready
            queues[QUEUE] = replace(row, ready=ready, running=row.running - notifications.running)
        for name, passing in self._ready.closed_queues().items():
            if (row := queues.get(name)) is not None:
                queues[name] = replace(row, ready=min(row.ready, sum(map(len, passing))))
        return queues

    def read(self, alert: Alert, subject: str) -> MetricReading | None:
        """Measure the alert's value for one subject. Return None if the value is unknown."""
        reading: MetricReading | None = getattr(self, f"_{alert.watch}")(alert, subject)
        return reading

    def succeeded_ms(self, alert: Alert) -> int:
        """Return the time of the last success that this node knows of, or 0."""
        if alert.scope != "schedule":
            return self._outcomes.find((alert.scope, alert.subject)).succeeded_ms
        row = self._state.tables.schedules.get(alert.subject)
        return 0 if row is None else ledger_of(self._state, row).fresh_ms

    def _failures(self, alert: Alert, subject: str) -> MetricReading | None:
        if alert.scope == "schedule":
            return self._failed_runs(subject)
        record = self._outcomes.find((alert.scope, subject))
        if not (record.row or record.succeeded_ms):
            return None
        # On a busy queue, a success may already have ended the failure streak. So use the longest
        # streak since the last round, unless the alert requires the condition to last.
        streak = record.row if alert.for_ms else record.longest_streak(self._previous_round_ms)
        if not streak:
            return MetricReading(0, "the last job succeeded")
        return MetricReading(streak, f"{_jobs(streak)} failed without a success in between")

    def _failed_runs(self, schedule_id: str) -> MetricReading | None:
        from cluster.actors.alerts.schedule_health import failed_intervals

        row = self._state.tables.schedules.get(schedule_id)
        if row is None:
            return MetricReading(0, "the schedule no longer exists")
        return failed_intervals(self._state, row, self._now_ms)

    def _deadline(self, alert: Alert, subject: str) -> MetricReading:
        from cluster.actors.alerts.schedule_health import missed_deadline

        row = self._state.tables.schedules.get(subject)
        if row is None:
            return MetricReading(0, "the schedule no longer exists")
        return missed_deadline(self._state, row, alert.limit, self._now_ms)

    def _failure_rate(self, alert: Alert, subject: str) -> MetricReading:
        record = self._outcomes.find((alert.scope, subject))
        completed, failed = record.counts_since(self._now_ms - alert.window_ms)
        ended = completed + failed
        rate = failed / ended if ended >= RATE_JOBS_MIN else 0.0
        return MetricReading(
            rate, f"{failed} of {ended} jobs failed in {format_duration(alert.window_ms / 1000)}"
        )

    def _slowdown(self, alert: Alert, subject: str) -> MetricReading | None:
        if self.baselines is None:
            return None
        baseline = self.baselines.get((alert.scope, subject))
        if baseline is None or not baseline.knows_run_time:
            return MetricReading(0, "too few jobs have completed to know the usual run time")
        record, from_ms = (
            self._outcomes.find((alert.scope, subject)),
            self._now_ms - alert.window_ms,
        )
        (completed, _), busy_ms = record.counts_since(from_ms), record.busy_ms_since(from_ms)
        window = format_duration(alert.window_ms / 1000)
        if not completed:
            return MetricReading(0, f"no job has completed in the last {window}")
        return MetricReading(
            baseline.slowdown(completed, busy_ms),
            f"{_jobs(completed)} in the last {window} ran for {_run_time(busy_ms / completed)} on "
            f"average; the usual run time is {_run_time(baseline.mean_ms)}",
        )

    def _failure_spike(self, alert: Alert, subject: str) -> MetricReading | None:
        if self.baselines is None:
            return None
        baseline = self.baselines.get((alert.scope, subject))
        if baseline is None or not baseline.knows_failure_rate:
            return MetricReading(0, "too few jobs have finished to know the usual failure rate")
        record = self._outcomes.find((alert.scope, subject))
        completed, failed = record.counts_since(self._now_ms - alert.window_ms)
        return MetricReading(
            baseline.failure_spike(completed, failed),
            f"{failed} of {completed + failed} jobs failed in "
            f"{format_duration(alert.window_ms / 1000)}; "
            f"usually {baseline.failure_rate * 100:.1f} % fail",
        )

    def _workers_lost(self, alert: Alert, subject: str) -> MetricReading:
        """Measure the fraction of workers that were lost during the alert's window.

        At the time of each loss, compute which fraction of the workers of that time has been lost
        since, and take the largest. Replacements therefore do not hide a loss, and a worker that
        crashes again and again counts once.
        """

        def is_watched(queues: tuple[str, ...], tasks: tuple[str, ...]) -> bool:
            if alert.scope == "queue":
                return (subject in queues or "*" in queues) and tasks != (NOTIFY,)
            return subject in tasks if alert.scope else tasks != (NOTIFY,)

        from_ms, window = self._now_ms - alert.window_ms, format_duration(alert.window_ms / 1000)
        departures = [
            (left_ms, each)
            for left_ms, each in self._outcomes.departures
            if left_ms > from_ms and is_watched(each.spec.queues, each.spec.tasks)
        ]
        lost_ms = sorted(left_ms for left_ms, each in departures if each.is_lost)
        if not lost_ms:
            return MetricReading(0, f"no worker was lost in the last {window}")
        left_ms = sorted(at_ms for at_ms, _ in departures)
        lost_joined_ms = sorted(each.registered_ms for _, each in departures if each.is_lost)
        joined_ms = [each.registered_ms for _, each in departures]
        for offer, times_ms in self._registered_ms.items():
            joined_ms += times_ms if is_watched(*offer) else ()
        joined_ms.sort()

        def present(joined: list[int], left: list[int], at_ms: int) -> int:
            return max(bisect_right(joined, at_ms) - bisect_left(left, at_ms), 1)

        counts = (
            (present(lost_joined_ms, lost_ms, at_ms), present(joined_ms, left_ms, at_ms))
            for at_ms in dict.fromkeys(lost_ms)
        )
        lost, workers = max(counts, key=lambda count: count[0] / count[1])
        text = f"lost {lost} of {workers} workers in the last {window}"
        return MetricReading(lost / workers, text, {Cause("lost workers", end=lost): ""})

    @cached_property
    def _registered_ms(self) -> dict[tuple[tuple[str, ...], tuple[str, ...]], list[int]]:
        """The registration times of the current workers, by their queues and tasks."""
        found: dict[tuple[tuple[str, ...], tuple[str, ...]], list[int]] = {}
        for row in self._state.tables.workers.values():
            found.setdefault((row.spec.queues, row.spec.tasks), []).append(row.registered_ms)
        return found

    def _waiting(self, alert: Alert, subject: str) -> MetricReading:
        if subject:
            count = self._queues[subject].ready if subject in self._queues else 0
        else:
            count = sum(queue.ready for queue in self._queues.values())
        text = f"{_jobs(count)} {'waits' if count == 1 else 'wait'} for a worker"
        if subject:
            return MetricReading(count, text)
        full = (name for name, queue in self._queues.items() if queue.ready >= alert.limit)
        return MetricReading(count, text, _named("queue", full))

    @cached_property
    def due_ms(self) -> dict[str, int]:
        """The due time of each queue's oldest ready job. This is slow with thousands of queues, so
        a caller may compute it in a thread and assign it."""
        return self._ready.oldest()()

    def _oldest(self, alert: Alert, subject: str) -> MetricReading:
        due_ms = self.due_ms.get(subject) if subject else min(self.due_ms.values(), default=None)
        seconds = 0.0 if due_ms is None else max(self._now_ms - due_ms, 0) / 1000
        text = f"the oldest job that is due has waited for {format_duration(seconds)}"
        if subject:
            return MetricReading(seconds, text)
        limit_ms = self._now_ms - alert.limit * 1000
        slow = (name for name, at_ms in self.due_ms.items() if at_ms <= limit_ms)
        return MetricReading(seconds, text, _named("queue", slow))

    def _workers(self, alert: Alert, subject: str) -> MetricReading:
        pools = self._state.tables.workers.totals
        queue = subject if alert.scope == "queue" else ""
        count = pools.serving_count(queue, subject if alert.scope == "task" else "")
        if alert.scope != "task":
            count -= pools.serving_count(queue, NOTIFY)
        connected_text = "1 worker is connected" if count == 1 else f"{count} workers are connected"
        text = f"{connected_text}, but at least {alert.limit:g} should be"
        missing = Cause("missing workers", end=ceil(alert.limit) - count)
        return MetricReading(count, text, {missing: ""})

    def _utilisation(self, alert: Alert, subject: str) -> MetricReading:
        slots = views.total_slots(self._state)
        running = sum(queue.running for queue in self._queues.values())
        utilisation = running / slots if slots else 0.0
        return MetricReading(utilisation, f"{running} of {slots} slots are taken")

    def _low_utilisation(self, alert: Alert, subject: str) -> MetricReading:
        if not views.total_slots(self._state):  # A fleet that has scaled to zero wastes nothing.
            return MetricReading(1, "no worker is connected, so no slot is idle")
        return self._utilisation(alert, subject)

    def _problems(self, alert: Alert, subject: str) -> MetricReading | None:
        if self.problems is None:
            return None
        text = "the problem has ended" if subject else "no critical problem is left"
        return self.problems.get(subject, MetricReading(0, text))

    def _stranded(self, alert: Alert, subject: str) -> MetricReading:
        found = [each for each in self.stranded_jobs if subject in ("", each.queue)]
        if not found:
            return MetricReading(0, "a live version can run every job")
        text = "; ".join(each.text for each in found[:STRANDED_NAMED_MAX])
        causes = _named("task", (each.task for each in found))
        return MetricReading(sum(each.jobs for each in found), text, causes)

    @cached_property
    def _overdue_by_subject(self) -> dict[AlertSubject, list[OverdueTask]]:
        found: dict[AlertSubject, list[OverdueTask]] = {}
        for each in self.overdue_tasks or ():
            for subject in subjects_of(each.queue, each.task):
                found.setdefault(subject, []).append(each)
        return found

    def _overdue(self, alert: Alert, subject: str) -> MetricReading | None:
        if self.overdue_tasks is None:
            return None
        found = self._overdue_by_subject.get((alert.scope, subject))
        if not found:
            return MetricReading(0, "no running job is overdue")
        text = "; ".join(each.text(_worker_id) for each in found[:OVERDUE_NAMED_MAX])
        causes = _named("task", (each.task for each in found))
        return MetricReading(sum(each.count for each in found), text, causes)

    def _undos(self, alert: Alert, subject: str) -> MetricReading:
        """Count the workflows with a failed undo whose dead letter was not yet retried or
        deleted."""
        tables = self._state.tables
        flows = map(tables.workflows.by_id.__getitem__, tables.workflows.with_failed_undo)
        rows = [
            flow
            for flow in flows
            if any(i in tables.dead for step in flow.steps for i in (step.undo_id, *step.undo_bad))
        ]
        if not rows:
            return MetricReading(0, "all failed workflows have been undone")
        last, count = rows[-1], len(rows)
        text = "1 workflow is" if count == 1 else f"{count} workflows are"
        text += f" not completely undone; the latest is {last.id} ({last.name})"
        causes = {Cause("workflows", each.id - 1, each.id): f"workflow {each.id}" for each in rows}
        return MetricReading(count, text, causes)

    def _checkins(self, alert: Alert, subject: str) -> MetricReading | None:
        """Measure whether one check-in is unhealthy or, without a subject, how many are."""
        table = checkins(self._state)
        if subject:
            row = table.find(subject)
            if row is None:
                return MetricReading(0, "the check-in no longer exists")
            if self._may_retry_soon(row):
                return None
            condition = row.condition(self._now_ms)
            cause = Cause(condition, end=row.heard_ms // DAY_MS)
            text = describe_checkin(row, self._now_ms)
            return MetricReading(condition in PROBLEM_CONDITIONS, text, {cause: ""})
        if any(map(self._may_retry_soon, table.rows())):
            return None
        unhealthy = [
            row.name for row in table.rows() if row.condition(self._now_ms) in PROBLEM_CONDITIONS
        ]
        text = "1 check-in is" if len(unhealthy) == 1 else f"{len(unhealthy)} check-ins are"
        names = f": {', '.join(unhealthy[:NAMED_MAX])}" if unhealthy else ""
        text += f" late, failed or running for too long{names}"
        return MetricReading(len(unhealthy), text, _named("check-in", unhealthy))

    def _may_retry_soon(self, row: Checkin) -> bool:
        """Return whether the check-in may be late only because there was no leader. In that case
        its client will retry shortly."""
        if self._now_ms >= self.led_since_ms + REPORT_GRACE_MS or row.due_ms >= self.led_since_ms:
            return False
        return row.condition(self._now_ms) in ("late", "overrunning")

    def _silence(self, alert: Alert, subject: str) -> MetricReading:
        last_ms = self.succeeded_ms(alert)
        # The replicated time is coarse, so the success may have been slightly later.
        if last_ms < alert.succeeded_ms:
            last_ms = alert.succeeded_ms + success_record_interval_ms(alert)
        last_ms = last_ms or alert.changed_ms
        seconds = max(self._now_ms - last_ms, 0) / 1000
        return MetricReading(seconds, f"no job has succeeded for {format_duration(seconds)}")


def success_record_interval_ms(alert: Alert) -> int:
    """Return the minimum interval between two log records of an alert's last successful job. The
    recorded time may lag behind the real last success by this much.
    """
    return max(round(alert.limit * 1000 * SUCCESS_INTERVAL_FRACTION), SUCCESS_INTERVAL_MIN_MS)


def describe_checkin(row: Checkin, now_ms: int) -> str:
    """Describe the condition of a check-in in one sentence."""
    condition = row.condition(now_ms)
    if condition == "overrunning":
        return f"it has run for {format_duration((now_ms - row.began_ms) / 1000)} and has not ended"
    if condition == "late" and row.began_ms:
        return (
            f"it began {format_duration((now_ms - row.began_ms) / 1000)} ago and has not "
            "reported its end"
        )
    if condition == "late":
        last = f"its last check-in was {format_duration((now_ms - row.heard_ms) / 1000)} ago"
        expected = format_duration((now_ms - row.due_ms) / 1000)
        return (
            f"it was expected {expected} ago, and "
            f"{last if row.heard_ms else 'it has never checked in'}"
        )
    if condition == "failed":
        if MARK.decode() in row.message:  # An incident is stored unencrypted.
            return f"{RUN_FAILED}; `quorate checkins show` has its message"
        return f"{RUN_FAILED}: {row.message}" if row.message else RUN_FAILED
    return "it checks in on time"


def _named(kind: str, names: Iterable[str]) -> dict[Cause, str]:
    return {Cause(f"{kind} {name}"): f"{kind} {name}" for name in names}


def _worker_id(worker: WorkerRow) -> str:
    """A worker's name is left out, because the alert's tenant may not be allowed to see it."""
    return f"w{worker.id}"


def _jobs(count: int) -> str:
    return "1 job" if count == 1 else f"{count} jobs"


def _run_time(duration_ms: float) -> str:
    return f"{duration_ms:.0f} ms" if duration_ms < 10_000 else format_duration(duration_ms / 1000)


def format_duration(seconds: float) -> str:
    """Format a duration for people, rounded to one unit."""
    for unit, name in UNITS:
        if seconds >= 2 * unit:
            return f"{seconds / unit:.0f} {name}"
    return f"{seconds:.0f} s"
