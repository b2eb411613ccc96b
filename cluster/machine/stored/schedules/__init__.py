"""The replicated state of schedules (recurring jobs): definitions, launches and backfills.

A `ScheduleRow` holds a `TimingPlan`, which defines the *occurrences*. An occurrence has a *nominal*
time from the plan and a *fire* time, which includes jitter. The leader computes these times and
proposes `FireSchedule`. The state machine applies the overlap policy and creates a job or a
workflow, called a *run*. Jobs and workflows take their ids from one sequence, so a run id names
either.

Invariant: every occurrence up to `accounted_ms` has been launched, queued or recorded as not run,
and the plan never launches it again.
"""
