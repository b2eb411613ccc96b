"""Decides how long a replay waits for code that is busy outside steps to make a saved call.

The replay holds back the function's other calls meanwhile. The code must not notice that, so the
timeouts around those calls do not expire.

The replay waits about ten seconds for asyncio tasks that only sleep or loop, and up to two minutes
for others.
"""

from collections.abc import Callable, Collection, Iterable

from .clean_up_blocks import chain
from .task_scope import SLEEP_CALLBACK, Branch, Timer
lazy from .open_call import OpenCall
lazy from .replay_rule import ReplayRule
lazy from .task_scope import TaskScope
lazy from .waits_and_suspension import OpenWaits

ORDER_SECONDS = 5.0  # Then later results come first, as a release may have removed the call.
REACH_SECONDS = 60.0  # Then the call counts as skipped.
THREAD_SECONDS = 1.0  # The same for threads that a plain function may have started.


class StalledReplay:
    """The waits of one attempt's sequencer. `is_waiting` describes its current turn."""

    def __init__(
        self,
        scope: TaskScope,
        open_calls: Collection[OpenCall],
        rule: ReplayRule,
        waits: OpenWaits,
        has_time: Callable[[object, float], bool],
    ) -> None:
        self._scope = scope
        self._open_calls = open_calls
        self._rule = rule
        self._waits = waits
        self._has_time = has_time
        self.is_waiting = False
        self._held_timers: dict[Timer, None] = {}
        self._awaited: dict[Branch, object] = {}  # What each branch awaited after the last result.
        self._first_awaits: dict[tuple[object, int], object] = {}  # By coroutine and instruction.
        self._looping: set[Branch] = set()

    def note_result(self) -> None:
        self._awaited.clear()

    # -- how long to wait ------------------------------------------------------------------------

    def waits_briefly(self, reason: object) -> bool:
        """Returns whether to go on waiting for work that the code may leave out."""
        self.is_waiting = self._has_time(reason, ORDER_SECONDS) and not self.is_out_of_time
        return self.is_waiting

    def may_still_reach(self, reason: object) -> bool:
        """Returns whether to go on waiting for work that the code must reach."""
        self.is_waiting = not self.is_out_of_time and self._has_time(reason, REACH_SECONDS)
        # The work of another release is more likely gone than behind a heartbeat.
        if self.is_waiting and self._rule.crosses_releases and self._has_only_heartbeats():
            self.is_waiting = self._has_time((reason, "heartbeats"), ORDER_SECONDS)
        return self.is_waiting

    @property
    def is_out_of_time(self) -> bool:
        """Whether the replay must be judged now. A stop passes the job to another version, whereas
        a timeout would use a retry."""
        if not self._rule.covers_all_releases:
            return False
        return not self._has_time("timeout", self._waits.seconds_to_stay)

    def may_be_queued_behind(self, calls: Iterable[OpenCall]) -> bool:
        """Whether I/O may have put another branch behind these held calls, as at a lock. A busy
        branch that has moved since this was first asked, such as a heartbeat, is not queued."""
        others = self._scope.branches.keys() - _lineages(calls)
        still = {b for b in others if self._awaited.setdefault(b, b.awaited) is b.awaited}
        return self._scope.has_concurrent_io and (
            any(each.primitive is not None for each in others)
            or any(each.is_busy and not each.timers for each in still - self._looping)
        )

    def _has_only_heartbeats(self) -> bool:
        busy = [each for each in self._scope.branches if each.is_busy]
        self._looping.update([each for each in busy if self._is_looping(each)])
        return bool(busy) and all(each.is_sleeper or each in self._looping for each in busy)

    def _is_looping(self, branch: Branch) -> bool:
        """Whether a branch without durable calls has come back to an `await`. Only the module of
        its own coroutine counts, because a library may loop within one request."""
        if branch.is_durable or branch in self._looping:
            return False
        frames = [*chain(branch.work)]
        for work, frame in frames:
            if frame.f_globals is not frames[0][1].f_globals:
                break
            awaited = getattr(work, "cr_await", None)
            if self._first_awaits.setdefault((work, frame.f_lasti), awaited) is not awaited:
                return True
        return False

    # -- timers ----------------------------------------------------------------------------------

    def timers_to_fire(self) -> Iterable[Timer]:
        """Returns the due timers, except those that are due only because the replay waits."""
        due, calls = self._scope.due, self._open_calls
        if not (self.is_waiting and due):
            return due
        active = _lineages(c for c in calls if c.state == "running" or c.is_cut_off_again)
        held = _lineages(call for call in calls if call.state in ("held", "ready"))
        free = [timer for timer in due if timer.branch in active or _may_lead_on(timer, held)]
        self._held_timers.update(dict.fromkeys(timer for timer in due if timer not in free))
        return free

    def restart_held_timers(self) -> None:
        """Gives the calls that start now the time that the wait has taken from them."""
        for timer in self._held_timers:
            if timer in self._scope.due and not timer.has_saved_deadline:
                del self._scope.due[timer]
                timer.restart(timer.seconds)
        self._held_timers.clear()


def _lineages(calls: Iterable[OpenCall]) -> set[Branch]:
    return {each for call in calls if call.branch for each in call.branch.lineage()}


def _may_lead_on(timer: Timer, held: set[Branch]) -> bool:
    """Whether the timer belongs to busy code, and is no time limit for the held branches."""
    branch = timer.branch
    if timer.name != SLEEP_CALLBACK:
        return branch.is_busy and branch not in held
    is_only_a_sleep = getattr(branch.work, "__qualname__", "") == "sleep"
    return not (is_only_a_sleep and branch.parent in held)
