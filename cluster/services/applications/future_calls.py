"""Collects the arguments of the jobs that stored work will create later, for a plan.

If the payload is known, the plan hands it to the SDK, which decodes it with the new code. Otherwise
the task must take every call that it took before.
"""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec import json

from cluster.actors.applications.call_comparison import exact_form, has_same_parameters
from cluster.actors.applications.fit_verdicts import Tasks
from cluster.actors.node_parts import NodeParts
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.principals import PRINCIPAL
from quorate.wire.applications import AffectedWorkView, PlannedCallView
from quorate.wire.jobs import EndedJob
from quorate.wire.parsing.stored_secret_references import MARK as SECRET_MARK

BYTES_MAX = 4 << 20  # for all calls of a plan; further payloads count as unknown
CALL_BYTES = 200  # of a call without its payload
ENDED_JOB = dict.fromkeys(EndedJob.__struct_fields__) | {
    "id": "1",
    "name": "",
    "status": "completed",
    "attempt": 1,
}


class FutureCall(NamedTuple):
    """A job that does not exist yet. Its payload is `stored`, once decrypted, and then `ending`."""

    spec: JobSpec
    stored: bytes | None = None
    ending: bytes = b""


def step_call(plan: StepPlan) -> FutureCall:
    return FutureCall(plan.spec, None if plan.inputs else plan.texts[0])


def callback_call(callback: Callback) -> FutureCall:
    return FutureCall(callback.spec, callback.opening, b'"job":%b}' % json.encode(ENDED_JOB))


class FutureCalls:
    """`changed` has the tasks whose parameters differ from those of some version in use."""

    def __init__(
        self, node: NodeParts, new: Tasks, current: Tasks, also_running: Iterable[Tasks]
    ) -> None:
        self._running = [current, *also_running]
        self._keys, self._new, self._current = node.data_keys, new, current
        self.changed: set[str] = set()
        self._views: dict[tuple[str, ...], PlannedCallView] = {}
        self._bytes = 0

    @property
    def views(self) -> list[PlannedCallView]:
        return [*self._views.values()]

    def compare_with(self, versions: Iterable[Tasks]) -> Yielding[None]:
        for tasks in versions:
            for name in tasks.keys() & self._new.keys():
                if not has_same_parameters(self._new[name], tasks[name]):
                    self.changed.add(name)
                yield

    def current_contract(self, task: str) -> str:
        return exact_form(self._current[task]).contract if task in self._current else ""

    def is_unchanged(self, task: str) -> bool:
        """Returns whether all running code refuses every payload that the new schemas refuse."""
        running = [each[task] for each in self._running if task in each]
        if not running or task not in self._new:
            return False
        new = self._new[task]
        converts = any(each.exact and each.exact.converts_input for each in (new, *running))
        return not converts and all(has_same_parameters(new, each) for each in running)

    def hand_over(self, call: FutureCall, work: AffectedWorkView) -> bool:
        """Lets the SDK check a call. Returns False if the payload is unknown."""
        task = call.spec.name
        if (payload := self._payload(call)) is None:
            return False
        about, what = (work.kind, work.name, work.problem), (task, payload, call.spec.contract)
        if (key := about + what) not in self._views:
            self._bytes += CALL_BYTES + len(payload)
            view = PlannedCallView(
                AffectedWorkView(*about),
                *what,
                self.current_contract(task),
                self.is_unchanged(task),
            )
            self._views[key] = view
        self._views[key].work.ids.extend(work.ids)
        return True

    def _payload(self, call: FutureCall) -> str | None:
        """An SDK without contracts would ignore the call."""
        is_checked = self._new[call.spec.name].contract and PRINCIPAL.get().sees_payloads
        if call.stored is None or not is_checked or self._bytes > BYTES_MAX:
            return None
        text = bytes(call.stored)
        if self._keys.is_on:
            text = self._keys.decrypt(text, self._keys.owner_of(call.spec.queue))
        if SECRET_MARK in text or b'"$stored"' in text:
            return None
        return (text + call.ending).decode(errors="replace")
