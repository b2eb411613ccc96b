"""Runs a node's health checks, and follows their symptoms over time."""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from cluster.actors.health.checks import CHECKS, LEADER_CONTACT, Probes
from cluster.consensus import Role
from cluster.consensus.network.message_format import HealthReport
from cluster.consensus.read_only_views import member_health_of

log = logging.getLogger("quorate.health")

RECOVERY_MS = 3_000  # A failed check passes after this long without its symptom.
LEADER_PATIENCE_MS = 5_000  # No check waits longer on the leader, for which all clients wait.
# A node stays suspect for this long after a failure. The time doubles with each failure as the
# leader, because a sickness that comes from leading would otherwise go round for ever.
PROBATION_MS = 15_000
PROBATION_MS_MAX = 3_600_000
FORGIVEN_MS = 4 * PROBATION_MS_MAX
HANDOVER_MS = 10_000
TEXT_CHARACTERS_MAX = 1_000


@dataclass
class Course:
    """The recent past of one check. `since_ms` is None while it has no symptom and passes."""

    since_ms: int | None = None
    seen_ms: int = 0
    probation_ms: int = PROBATION_MS
    suspect_until_ms: int = 0


class NodeHealth:
    """`failing` maps each check that this node fails to the reason. `errors` describes each check
    whose probe raises an exception. Such a check keeps its last result."""

    def __init__(
        self,
        probes: Probes,
        is_draining: Callable[[], bool],
        api_errors: Callable[[], dict[str, str]],
    ) -> None:
        self.failing: dict[str, str] = {}
        self.errors: dict[str, str] = {}
        self._probes = probes
        self._raft = probes.raft
        self._is_draining = is_draining
        self._api_errors = api_errors
        self._courses = {name: Course() for name in CHECKS}

    def start(self) -> None:
        """Let Raft's timer run the checks, so that they never wake an idle node."""
        if (members := member_health_of(self._raft.consensus)) is not None:
            members.run_checks = self.run_checks

    def run_checks(self) -> HealthReport:
        probes = self._probes
        now_ms = probes.clock.monotonic_ms()
        marginal: list[str] = []
        for name, check in CHECKS.items():
            try:
                if symptom := check.symptom(probes):
                    self._note_symptom(name, symptom, now_ms)
                else:
                    self._note_absence(name, now_ms)
                if check.is_marginal(probes):
                    marginal.append(name)
            except Exception as error:
                text = f"the health check {name} cannot run because of {type(error).__name__}"
                if name not in self.errors:
                    log.exception(text)
                self.errors[name] = text
                marginal.append(name)  # An unknown result must not attract the leadership.
            else:
                self.errors.pop(name, None)
        suspect = (
            name
            for name, course in self._courses.items()
            if course.since_ms is not None or now_ms < course.suspect_until_ms
        )
        if (members := member_health_of(self._raft.consensus)) is not None:
            probes.storage.full_voters = members.full_voters()
        disk_share = probes.storage.disk_share
        is_pausing = probes.storage.fork_brake.is_near
        return HealthReport(
            failing=dict(self.failing),
            suspect=tuple(suspect),
            marginal=tuple(marginal),
            is_unsettled=not probes.has_caught_up or self._is_draining() or is_pausing,
            api_errors=self._api_errors(),
            disk_fill=round(disk_share, 2) if disk_share >= 1 else 0.0,
        )

    def _note_symptom(self, name: str, symptom: str, now_ms: int) -> None:
        course = self._courses[name]
        course.seen_ms = now_ms
        if course.since_ms is None:
            course.since_ms = now_ms
        after_ms = CHECKS[name].after_ms
        if self._raft.is_leader:
            after_ms = min(after_ms, LEADER_PATIENCE_MS)
        if now_ms - course.since_ms < after_ms:
            return
        if name not in self.failing:
            log.warning("the health check %s fails: %s", name, symptom)
            if now_ms - course.suspect_until_ms > FORGIVEN_MS:
                course.probation_ms = PROBATION_MS
            if self._raft.consensus.role is Role.LEADER:
                course.probation_ms = min(2 * course.probation_ms, PROBATION_MS_MAX)
        # An error may quote a path that is not valid Unicode.
        text = symptom[:TEXT_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
        self.failing[name] = text

    def _note_absence(self, name: str, now_ms: int) -> None:
        course = self._courses[name]
        if name in self.failing:
            if now_ms - course.seen_ms < RECOVERY_MS:
                return
            del self.failing[name]
            log.info("the health check %s passes again", name)
            if name != LEADER_CONTACT:  # An outage of the others says nothing about this node.
                course.suspect_until_ms = now_ms + course.probation_ms
        course.since_ms = None

    def expects_handover(self, check: str) -> bool:
        """Return whether this leader, given a symptom of this check, is about to hand over."""
        since_ms = self._courses[check].since_ms
        if since_ms is not None and self._probes.clock.monotonic_ms() - since_ms > HANDOVER_MS:
            return False
        members = member_health_of(self._raft.consensus)
        return members is not None and members.healthier_voter([check]) is not None

    def failing_by_node(self) -> dict[str, dict[str, str]]:
        """Return the failing checks of this node, and of each peer that reports its health."""
        found = {self._raft.node_id: self.failing}
        if (members := member_health_of(self._raft.consensus)) is not None:
            for peer in self._raft.consensus.members().ids:
                if (report := members.report_of(peer)) is not None:
                    found[peer] = report.failing
        return found

    def gauge(self) -> dict[str, float]:
        return {name: name in self.failing for name in CHECKS}
