"""An operator who uses every command that cancels, retries, replays, clones or changes a job.

The operator sees only what the API shows. Each accepted command is added to the order's record,
with what the manual says that it asks for. The operator never tells the cluster that nothing was
compensated if the provider shows a refund by hand, and then does not confirm a marked plain retry.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

from quorate import Client
from quorate.errors import Conflict, NotFound
from tests.quorate.durable.payment_code import KEY_STEP, Style
from tests.quorate.durable.payment_ledger import Order, Refunded, Requested
from tests.quorate.durable.payment_previews import claim_of

ADDRESS = "1 Main Street"
SECOND_CANCELLATION_S = 30  # After this time, another cancellation by id ends the clean-up.
PAYMENT_WAIT_S = 60
UNFINISHED = ("pending", "running")


@dataclass(eq=False)
class Case:
    """An order, and what has started its job: a template, a workflow run or a calling job."""

    order: Order
    payload: dict[str, Any]
    template: str = ""
    run_id: str = ""
    caller_id: str = ""
    last_job_id: str = ""  # that the operator has dealt with


Command = Callable[[Case], Awaitable[None]]


class Operator:
    def __init__(
        self, client: Client, rng: Random, tell: Callable[[str], None], style: Style
    ) -> None:
        self._style = style
        self._client = client
        self._rng = rng
        self._tell = tell
        self._cancelled_s: dict[str, float] = {}  # when each job was first cancelled
        self.charge_names: set[str] = set()  # in all releases so far

    async def status(self, case: Case) -> str:
        try:
            return (await self._client.jobs.get(case.order.job_id)).status
        except NotFound:
            return "purged"

    async def act(self, case: Case) -> None:
        """Gives one of the commands that suit the state of the order."""
        if self._style is Style.CALLED_TASK and await self.status(case) not in UNFINISHED:
            await self.wait_for_refunds()
        await self._purge_replaced_job(case)
        status = await self.status(case)
        commands: list[Command]
        if status in UNFINISHED:
            commands = [self.cancel, self.cancel, self.resume, self.change]
        elif status == "failed":
            commands = [self.retry, self.retry, self.retry_from, self.retry_many, self.replay]
            commands += [self.replay, self.replay, self.clone, self.purge]
        else:
            commands = [self.clone]
        if status != "completed":
            weight = 1 if status in UNFINISHED else 4
            commands += [self.roll_back_template] * (weight if case.template else 0)
            commands += [self.repair_run] * (weight if case.run_id else 0)
            commands += [self.repair_caller] * (weight if case.caller_id else 0)
        await self._rng.choice(commands)(case)

    async def wait_for_refunds(self) -> None:
        """The undo of a call runs only after the order has ended. The audit would attribute that
        refund to the order's next job."""
        for _ in range(PAYMENT_WAIT_S if self._style is Style.CALLED_TASK else 0):
            pages = [await self._client.jobs.list(status=each) for each in UNFINISHED]
            if all(job.name in ("fulfil", "checkout") for page in pages for job in page.items):
                return
            await asyncio.sleep(1)

    async def _purge_replaced_job(self, case: Case) -> None:
        """Otherwise a command with a filter would run two jobs for one order."""
        if case.last_job_id not in ("", case.order.job_id):
            with suppress(Conflict, NotFound):
                await self._client.dlq.purge([case.last_job_id])
        case.last_job_id = case.order.job_id

    # -- requests ----------------------------------------------------------------------------------

    async def _send(
        self, case: Case, path: str, body: dict[str, Any], method: str = "POST", **meaning: bool
    ) -> dict[str, Any]:
        """Returns the response, or nothing if the cluster refuses the command. The command is
        recorded first, because it may take effect before its response arrives."""
        record = case.order.record
        request = Requested(f"{method} {path} {body}", **meaning)
        job_id = case.order.job_id
        declines = request.restarts and not request.rewinds and self._is_refunded_by_hand(case)
        position = len(record)
        record.append(request)
        response: dict[str, Any] = {}
        with suppress(Conflict, NotFound):
            response = await self._request(method, f"/v1/{path}", body, confirms=not declines)
        if not _has_changed_a_job(response):
            del record[position]
            response = {}
        elif request.cancels:
            self._cancelled_s.setdefault(case.order.job_id, time.monotonic())
        if preview := response.get("preview"):
            has_own_key = self._style in (Style.RANDOM_KEY, Style.PUBLIC_ID)
            claim = claim_of(preview, job_id, self.charge_names, has_own_key=has_own_key)
            record.insert(position + 1, claim)
            self._tell(f"order {case.order.number}: preview: {preview['work']}")
        verdict = "accepted" if response else "refused"
        self._tell(f"order {case.order.number}: {verdict}: {request.command}")
        return response

    async def _request(
        self, method: str, path: str, body: dict[str, Any], *, confirms: bool
    ) -> dict[str, Any]:
        """Sends the command without a confirmation first, as a terminal does."""
        send = self._client.transport.json
        try:
            response: dict[str, Any] = await send(method, path, body)
        except Conflict as refusal:
            if not confirms or refusal.code != "confirmation_required":
                raise
            assert refusal.preview is not None
            return dict(await send(method, path, body | {"confirm": refusal.preview.digest}))
        assert not response.get("preview", {}).get("needs_confirmation"), "nobody has confirmed it"
        return response

    def _selection(self, case: Case) -> dict[str, Any]:
        return self._rng.choice([{"ids": [case.order.job_id]}, _by_filter(case)])

    def _is_refunded_by_hand(self, case: Case) -> bool:
        is_refunded = any(isinstance(each, Refunded) for each in case.order.record)
        return is_refunded and self._style.refunds_by_hand

    def _failed_steps(self, case: Case) -> dict[str, Any]:
        if self._is_refunded_by_hand(case):
            return {}
        return self._rng.choice([{}, {}, {"failed_steps": "repeat"}, {"failed_steps": "keep"}])

    def _correction(self, case: Case, *fields: str) -> dict[str, Any]:
        """Returns the fields of a request that corrects the address."""
        values = {"payload": case.payload | {"address": ADDRESS}}
        values["payload_merge"] = {"address": ADDRESS}
        field = self._rng.choice(fields)
        return {field: values[field]} | self._rng.choice([{}, {"keep_steps": True}])

    async def _restart(self, case: Case, path: str, body: dict[str, Any]) -> dict[str, Any]:
        has_payload = "payload" in body or "payload_merge" in body
        reruns = has_payload and "keep_steps" not in body
        may_need_force = reruns and self._style in (Style.CALLED_TASK, Style.RANDOM_KEY)
        is_forced = may_need_force and self._rng.random() < 0.3
        if reruns and body.pop("failed_steps", None):  # That choice would ask for new keys.
            is_forced |= self._style.refunds_by_hand
        return await self._send(
            case,
            path,
            body | {"failed_steps": "force"} if is_forced else body,
            restarts=True,
            rewinds=reruns or "failed_steps" in body,
            repeats_charge=is_forced and self._style is Style.CALLED_TASK,
            changes_arguments=has_payload,
        )

    async def _maybe_take_back(self, case: Case, response: dict[str, Any], **meaning: bool) -> None:
        if response.get("undo") and self._rng.random() < 0.25:
            await self._send(case, f"undo/{response['undo']}", {}, **meaning)

    async def _choose_step(self, case: Case) -> tuple[str, set[str], set[str]] | None:
        """Returns a step, the completed steps that would run again from there, and the others."""
        jobs, job_id = self._client.jobs, case.order.job_id
        with suppress(Conflict, NotFound):
            steps = [each for each in await jobs.steps(job_id) if isinstance(each.name, str)]
            if names := [each.name for each in steps if each.kind in ("step", "job")]:
                name = str(self._rng.choice(names))
                repeated = {str(each.name) for each in await jobs.steps(job_id, from_step=name)}
                completed = {str(each.name) for each in steps if each.status == "completed"}
                if self._is_refunded_by_hand(case) and self.charge_names & (completed - repeated):
                    return None
                return name, completed & repeated, completed - repeated
        return None

    # -- unfinished jobs ---------------------------------------------------------------------------

    async def cancel(self, case: Case) -> None:
        skips_clean_up = self._rng.random() < 0.15
        body: dict[str, Any] = {"clean_up": False} if skips_clean_up else {}
        path = f"jobs/{case.order.job_id}/cancel"
        if self._rng.random() < 0.4:
            path = "jobs/cancel"
            body |= self._selection(case)
        now_s = time.monotonic()
        since_first_s = now_s - self._cancelled_s.get(case.order.job_id, now_s)
        skips_clean_up |= since_first_s >= SECOND_CANCELLATION_S and "filter" not in body
        response = await self._send(case, path, body, cancels=True, gives_up_refund=skips_clean_up)
        await self._maybe_take_back(case, response)

    async def cancel_plainly(self, case: Case) -> None:
        await self._send(case, "jobs/cancel", _by_filter(case), cancels=True)

    async def resume_plainly(self, case: Case) -> None:
        await self._send(case, f"jobs/{case.order.job_id}/retry", {})

    async def resume(self, case: Case) -> None:
        """Continues a job that has stopped. With `accept_changes`, a renamed step runs again."""
        if self._rng.random() < 0.5 or self._is_refunded_by_hand(case):
            await self.resume_plainly(case)
            return
        await self._send(
            case,
            f"jobs/{case.order.job_id}/retry",
            {"accept_changes": True},
            rewinds=True,
            repeats_charge=len(self.charge_names) > 1,
            gives_up_refund=True,
        )

    async def change(self, case: Case) -> None:
        body = self._rng.choice([{"payload": case.payload | {"address": ADDRESS}}, {"priority": 1}])
        path = f"jobs/{case.order.job_id}"
        await self._send(case, path, body, "PATCH", changes_arguments="payload" in body)

    # -- dead letters ------------------------------------------------------------------------------

    async def retry(self, case: Case) -> None:
        body = self._failed_steps(case)
        if self._rng.random() < 0.3:
            body |= self._correction(case, "payload")
        await self._restart(case, f"jobs/{case.order.job_id}/retry", body)

    async def retry_plainly(self, case: Case) -> None:
        await self.wait_for_refunds()
        await self._restart(case, f"jobs/{case.order.job_id}/retry", {})

    async def retry_from(self, case: Case) -> None:
        if (choice := await self._choose_step(case)) is None:
            return
        name, repeated, _ = choice
        body = {"from_step": name} | self._failed_steps(case)
        await self._send(
            case,
            f"jobs/{case.order.job_id}/retry",
            body,
            restarts=True,
            rewinds=True,
            repeats_charge=not {KEY_STEP, *self.charge_names}.isdisjoint({name, *repeated}),
            gives_up_refund=body.get("failed_steps") == "keep",
        )

    async def retry_many(self, case: Case) -> None:
        body = self._selection(case) | self._failed_steps(case)
        await self._maybe_take_back(case, await self._restart(case, "jobs/retry", body))

    async def replay(self, case: Case) -> None:
        body = self._selection(case) | self._failed_steps(case)
        if self._rng.random() < 0.75:
            body |= self._correction(case, "payload", "payload_merge", "payload_merge")
        await self._maybe_take_back(case, await self._restart(case, "dlq/replay", body))

    async def purge(self, case: Case) -> None:
        body = {"ids": [case.order.job_id]}
        response = await self._send(case, "dlq/purge", body, gives_up_refund=True)
        await self._maybe_take_back(case, response)

    async def clone(self, case: Case) -> None:
        """A copy repeats every step that it does not take over. It replaces the original."""
        original = case.order.job_id
        body: dict[str, Any] = {}
        repeated: set[str] = set()
        kept: set[str] = set()
        if self._rng.random() < 0.7 and (choice := await self._choose_step(case)):
            body["from_step"], repeated, kept = choice
        response = await self._send(
            case,
            f"jobs/{original}/clone",
            body,
            restarts=True,
            replaces_job=True,
            rewinds=True,
            repeats_charge=bool(self.charge_names & repeated) or not self.charge_names & kept,
            changes_arguments=not kept,
        )
        if response:
            case.order.job_id = response["job_id"]
            case.template = case.run_id = case.caller_id = ""
            await self._purge_replaced_job(case)

    # -- what has started the job ------------------------------------------------------------------

    async def roll_back_template(self, case: Case) -> None:
        """The first version of the template has the correct address."""
        path = f"templates/{case.template}/activate"
        body = {"version": 1, "pending": True, "replay_failed": True}
        is_dead = await self.status(case) == "failed"
        await self._send(
            case, path, body, restarts=is_dead, rewinds=is_dead, changes_arguments=True
        )
        case.template = ""

    async def repair_run(self, case: Case) -> None:
        """To rerun a step by its name asks to repeat all that its job has done."""
        path = f"workflows/{case.run_id}"
        status = await self.status(case)
        if status in UNFINISHED:
            await self._send(case, f"{path}/cancel", {}, cancels=True)
            return
        verb, body = self._rng.choice(
            [("retry", {}), ("rerun", {"only_failed": True}), ("rerun", {"steps": ["fulfil"]})]
        )
        is_new = "steps" in body or not await self._is_dead_letter(case)
        meaning = dict.fromkeys(("rewinds", "repeats_charge", "changes_arguments"), is_new)
        original = case.order.job_id
        if await self._send(case, f"{path}/{verb}", body, restarts=True, **meaning):
            step = (await self._client.workflows.get(case.run_id)).steps[0]
            case.order.job_id = step.job_id or original
            await self._purge_replaced_job(case)

    async def repair_caller(self, case: Case) -> None:
        """If the called job was cancelled or purged, a retry of its caller starts it anew."""
        path = f"jobs/{case.caller_id}"
        status = await self.status(case)
        if status in UNFINISHED:
            await self._send(case, f"{path}/cancel", {}, cancels=True)
            return
        body = self._failed_steps(case)
        is_new = not await self._is_dead_letter(case)
        await self._send(
            case,
            f"{path}/retry",
            body,
            restarts=True,
            rewinds=is_new or bool(body),
            repeats_charge=is_new,
            changes_arguments=is_new or case.order.job_id in self._cancelled_s,
        )

    async def _is_dead_letter(self, case: Case) -> bool:
        try:
            await self._client.dlq.get(case.order.job_id)
        except NotFound:
            return False
        return True


def _by_filter(case: Case) -> dict[str, Any]:
    return {"filter": {"name": "fulfil", "metadata": {"order": str(case.order.number)}}}


def _has_changed_a_job(response: dict[str, Any]) -> bool:
    if "jobs_replayed" in response:
        return bool(response["jobs_replayed"] or response["jobs_changed"])
    if response.get("items"):
        return any(each.get("ok", True) for each in response["items"])
    return bool(response.get("count", "items" not in response and response))
