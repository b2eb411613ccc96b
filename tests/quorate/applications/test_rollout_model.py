"""Judges random histories of a deployed application by what callers passed, and by what ran.

* A job runs with exactly the arguments that were passed. It waits only if no live release fits,
  and then says why. Only a finding that the operator has accepted excuses a job.
* Each event and each due run starts one job, whichever workers come and go.
* A release that was never deployed runs nothing.
* A retired release runs only what does not fit the current one, and drains under steady traffic.

`workflow_histories` has its own checks, for strict pipelines that change workflows.
A failure prints the history. `test_deploy_model` covers applications without `apps deploy`.
"""

import asyncio
import math
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import pytest

from tests.nightly import first
from tests.quorate.applications.deploy_histories import SETTINGS
from tests.quorate.applications.pipeline_histories import Pipelines
from tests.quorate.applications.rollout_code import DEFAULTS, POOLS, Release
from tests.quorate.applications.rollout_histories import WHOLE, Attempt, Call, Decision, Rollout
from tests.quorate.applications.workflow_histories import WorkflowRollouts
from tests.quorate.observed_nodes import ObservedCluster, simulation

IN_FLIGHT_S = 1.5  # from a decision of the leader until a task begins, which may await a slot
PICKED_UP_S = 8.0  # until a worker has a due job, even one that a killed worker had
KILLED_IN_ROLLBACK = 173  # a seed in which the current release's last worker stays registered
MANY_UNPROMOTED = 432  # one in which later versions would crowd out those of the current pools
HISTORY_S_MAX = 1_200
EXPLAINS = re.compile(r"cannot run it|incompatible")


def without_unset(value: Any) -> Any:
    """Leaves out the fields of a model that have their default. No caller passes None."""
    if not isinstance(value, dict):
        return value
    return {name: without_unset(each) for name, each in value.items() if each is not None}


class Oracle:
    def __init__(self, history: Rollout) -> None:
        self.history = history
        self.attempts = defaultdict[str, list[Attempt]](list)
        for attempt in history.attempts:
            self.attempts[attempt.job_id].append(attempt)

    def decisions(self, from_s: float, to_s: float) -> list[Decision]:
        """Returns the decisions that may have been in force at some time in this period."""
        made = self.history.decisions
        ends = [*(each.answered_s for each in made[1:]), math.inf]
        pairs = zip(made, ends, strict=True)
        return [each for each, end_s in pairs if each.asked_s <= to_s and from_s <= end_s]

    def decisions_before(self, at_s: float) -> list[Decision]:
        return self.decisions(at_s - IN_FLIGHT_S, at_s)

    def live_releases(self, pool: str, from_s: float, to_s: float) -> Iterator[Release]:
        """Yields the deployed releases that had one worker in a pool throughout this period."""
        for life in self.history.lives:
            is_live = life.started_s <= from_s and to_s < life.ending_s
            is_admitted = all(life.release in e.admitted for e in self.decisions(from_s, to_s))
            if is_live and is_admitted and life.pool in (WHOLE, pool):
                yield life.release

    # -- calls -------------------------------------------------------------------------------------

    def fits(self, release: Release, call: Call) -> bool:
        """A run that has started needs its own graph, and may have taken that of any release that
        was current since its submission."""
        if call.role == "fetch":
            currents = [each.current for each in self.decisions(call.at_s, math.inf)]
            graphs = {(e.steps, e.tasks["fetch"][:2]) for e in (release, call.caller, *currents)}
            if len(graphs) > 1:
                return False
        if call.is_http and self.is_another_call(release, call):
            return False
        return release.takes(call.role, call.caller, call.passed)

    def is_another_call(self, release: Release, call: Call) -> bool:
        """An object from HTTP holds one argument or several, depending on the parameters."""
        ours, theirs = (each.tasks[call.role].parameters for each in (release, call.caller))
        if len(theirs) > 1:
            return len(ours) == 1 and ours[0].kind in ("Box", "dict")
        value = next(iter(call.passed.values()), None)
        names = {each.name for each in ours}
        if not isinstance(value, dict) or len(ours) < 2:
            return False
        return ours[0].name in value or value.keys() <= names

    def has_fitting_worker(self, call: Call, at_s: float) -> bool:
        live = self.live_releases(POOLS[call.role], at_s - IN_FLIGHT_S, at_s)
        return any(self.fits(each, call) for each in live)

    def is_excused(self, call: Call, at_s: float, *findings: str) -> bool:
        ids = {f"arguments:{call.caller.tasks[call.role].name}", *findings}
        is_accepted = any(
            ids.intersection(each.accepted) and not self.fits(each.current, call)
            for each in self.decisions_before(at_s)
        )
        return is_accepted and not self.has_fitting_worker(call, at_s)

    def check_arguments(self, call: Call) -> None:
        for attempt in self.attempts[call.final.job_ids[0]]:
            parameters = attempt.life.release.tasks[call.role].parameters
            defaults = {e.name: DEFAULTS.get(e.kind) for e in parameters if e.is_optional}
            is_exact = without_unset(attempt.received) == without_unset(defaults | call.passed)
            assert is_exact or self.is_excused(call, attempt.at_s), (
                f"job {call.id} got {attempt.received} instead of {call.passed}"
            )

    def check_outcome(self, call: Call) -> None:
        final, findings = call.final, ["run:sales"] * (call.role == "fetch")
        if final.status == "failed" and self.is_excused(call, final.ended_s, *findings):
            return
        assert final.status == "completed", f"job {call.id} is {final.status}: {final.why}"
        for job_id in final.job_ids:
            assert any(e.has_returned for e in self.attempts[job_id]), f"job {job_id} has not run"
        if call.role == "fetch":
            root, *rest = (self.attempts[each][-1] for each in final.job_ids)
            releases = [call.caller, *(e.current for e in self.decisions(call.at_s, root.at_s))]
            ran = tuple(each.role for each in rest)
            assert ran in [each.steps for each in releases], f"job {call.id} ran the steps {ran}"

    def check_wait(self, call: Call) -> None:
        if call.asked.ended_s < math.inf:
            return
        why, history = call.asked.why, self.history
        assert not self.has_fitting_worker(call, history.asked_s), f"job {call.id} could run: {why}"
        assert EXPLAINS.search(why), f"job {call.id} does not say why it waits: {why}"
        tasks = {call.caller.tasks[call.role].name if len(call.asked.job_ids) == 1 else "load"}
        is_listed = any(f" {task}:" in text for task in tasks for text in history.stranded)
        assert is_listed, f"job {call.id} is not listed as stranded: {history.stranded}"

    def check_graph(self, call: Call) -> None:
        """A replaced release's run takes the current graph, if its first step is unchanged."""
        if call.role != "fetch" or call.final.status != "completed":
            return
        root, *rest = (self.attempts[each][-1] for each in call.final.job_ids)
        decisions = self.decisions(call.at_s, root.at_s)
        if len(decisions) > 1 or {*decisions[0].admitted} - decisions[0].retired != {
            current := decisions[0].current
        }:
            return
        inputs = {(e.tasks["fetch"], e.fields, e.colors) for e in (current, call.caller)}
        if call.caller in decisions[0].retired and len(inputs) == 1:
            assert tuple(e.role for e in rest) == current.steps, f"job {call.id} kept its graph"

    # -- releases ----------------------------------------------------------------------------------

    def check_attempts(self) -> None:
        calls = {job_id: call for call in self.history.calls for job_id in call.final.job_ids}
        for job_id, attempts in self.attempts.items():
            for each in attempts[:-1]:
                assert each.life.was_killed or not each.has_returned, f"job {job_id} has run twice"
            for each in attempts:
                self.check_release(each, calls.get(job_id))

    def check_release(self, attempt: Attempt, call: Call | None) -> None:
        release, decisions = attempt.life.release, self.decisions_before(attempt.at_s)
        what = f"job {attempt.job_id} ran on {release.name!r}"
        assert any(release in each.admitted for each in decisions), f"{what}, which is undeployed"
        if attempt.role == "fetch" and call is None:  # Its run has then taken another graph.
            assert attempt.life.was_killed or not attempt.has_returned, f"{what} for no run"
        elif all(release in each.retired for each in decisions):
            is_needed = call and not all(self.fits(each.current, call) for each in decisions)
            assert is_needed, f"{what}, which is retired"

    def check_drain(self) -> None:
        history = self.history
        for life in history.lives:
            is_live = life.started_s < history.asked_s < life.ending_s
            if is_live and life.release in history.decisions[-1].retired:
                assert life.release in history.drained_s, f"{life.release.name} has not drained"
        for call in history.calls:
            for attempt in (each for ids in call.final.job_ids for each in self.attempts[ids]):
                is_late = history.drained_s.get(attempt.life.release, math.inf) < attempt.at_s
                # Another release that fits may help, but the caller's own must not be let go.
                assert not (is_late and attempt.life.release is call.caller), (
                    f"job {call.id} needed {call.caller.name} after its drain"
                )

    # -- events and schedules ----------------------------------------------------------------------

    def check_events(self) -> None:
        for number, event in enumerate(self.history.events):
            passed = {"event": event.name, "body": number}
            jobs = {
                e.job_id for e in self.history.attempts if e.received == passed and e.has_returned
            }
            decisions = self.decisions(event.sent_s, event.answered_s)
            counts = {int(each.current.event == event.name) for each in decisions}
            assert len(jobs) in counts, f"{event} has run {len(jobs)} jobs"

    def check_schedule(self, name: str) -> None:
        history, jobs = self.history, defaultdict[float | None, set[str]](set)
        for attempt in (each for each in history.attempts if each.role == name):
            if attempt.has_returned:
                jobs[attempt.due_s].add(attempt.job_id)
            decisions = self.decisions((attempt.due_s or 0) - IN_FLIGHT_S, attempt.at_s)
            revisions = {each.current.revision for each in decisions}
            assert attempt.received["revision"] in revisions, f"job {attempt.job_id} is outdated"
        for due_s in range(int(history.decisions[0].answered_s) + 1, int(history.asked_s) - 1):
            decisions = self.decisions(due_s - 0.01, due_s + 0.01)
            periods = [each.current.schedules.get(name) for each in decisions]
            counts = {int(each is not None and due_s % each == 0) for each in periods}
            if self.may_be_cancelled(name, due_s):
                counts.add(0)
            assert len(jobs[due_s]) in counts, f"{name} has run {jobs[due_s]} for second {due_s}"

    def may_be_cancelled(self, name: str, due_s: float) -> bool:
        """A deploy that removes a schedule cancels its runs that no worker has taken yet."""
        if all(name in each.current.schedules for each in self.decisions(due_s, math.inf)):
            return False
        period = due_s, due_s + PICKED_UP_S
        currents = {each.current for each in self.decisions(*period)}
        return len(currents) > 1 or currents.isdisjoint(self.live_releases("billing", *period))

    def check(self) -> None:
        for check in (self.check_arguments, self.check_outcome, self.check_wait, self.check_graph):
            for call in self.history.calls:
                check(call)
        self.check_attempts()
        self.check_events()
        for name in ("always", "extra"):
            self.check_schedule(name)
        self.check_drain()


@pytest.mark.oracle
@pytest.mark.parametrize("seed", first(4, range(1_000)))
@simulation(nodes=3, **SETTINGS)
async def test_a_history_of_rollouts(cluster: ObservedCluster, seed: int) -> None:
    await judge(cluster, Rollout(cluster, seed))


@pytest.mark.in_ci
@pytest.mark.parametrize(
    "seed", first(3, dict.fromkeys([KILLED_IN_ROLLBACK, MANY_UNPROMOTED, *range(500)]))
)
@simulation(nodes=3, **SETTINGS)
async def test_a_history_of_pipelines(cluster: ObservedCluster, seed: int) -> None:
    await judge(cluster, Pipelines(cluster, seed))


@pytest.mark.parametrize("seed", first(3, range(500)))
async def test_a_history_of_changed_workflows(cluster: ObservedCluster, seed: int) -> None:
    history = WorkflowRollouts(cluster, seed)
    async with cluster.running(3, SETTINGS), asyncio.timeout(HISTORY_S_MAX):
        try:
            await history.play()
        except BaseException:
            print(*cluster.world.story, sep="\n")
            raise
    print(dict(history.counts))
    assert history.counts["runs"]


async def judge(cluster: ObservedCluster, history: Rollout) -> None:
    try:
        await history.play()
        Oracle(history).check()
    except BaseException:
        print(*cluster.world.story, sep="\n")
        raise
