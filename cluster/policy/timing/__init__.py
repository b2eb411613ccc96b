"""Computes when schedules fire, from cron expressions, intervals, dates, time zones and calendars.

`validate_plan` validates a `TimingPlan` once, and `iter_instants` then yields its `Occurrence`s.
Internally, triggers yield `FireCandidate`s (candidate instants), which pass through holidays,
windows and blackouts.

The functions are pure and take the time as an argument. The leader commits their results to the
log, so the nodes' versions of tzdata and croniter never have to agree.
"""

from importlib.metadata import version

from cluster.policy.timing.candidate_fire_time_type import TimingNote
from cluster.policy.timing.occurrence_iterator import (
    Occurrence,
    OmittedInstant,
    interval_start,
    iter_instants,
    may_omit,
    next_occurrence,
    search_in_steps,
    walk_in_steps,
)
from cluster.policy.timing.plan_validation import validate_plan
from cluster.policy.timing.schedule_time_windows import OFF_PEAK
from cluster.policy.timing.skip_or_move_on_holidays import Calendars
from cluster.policy.timing.trigger_times import next_every_ms
from quorate.wire.parsing.cron.errors import TimingError
from quorate.wire.parsing.cron.fields import RULES_VERSION
from quorate.wire.parsing.cron.zones import format_zoned_time

TIMING_VERSIONS = (
    f"tzdata {version('tzdata')}, croniter {version('croniter')}, cron-rules {RULES_VERSION}"
)
