"""One case for each route with which the dashboard changes something.

A case prepares its own subject, has the `Scene` perform the action, and then asks the API what has
happened. The tests decide what goes wrong meanwhile, and which values are typed."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from dashboard_dates import LATE, fill

from cluster.api.dashboard.static_pages import STATIC
from quorate import Client, Context, NonRetryable, Scheduler
from tests.outside.receivers import Hook

LARGE = 1234567890123456789  # JavaScript would round this number.
MARKUP = "<img src=x onerror=alert(1)>"
YEARLY = "0 2 1 1 *"
DAY = "2025-03-01"


def dashboard_routes() -> dict[str, str]:
    """Returns the routes of routes.js by name, without those that only preview."""
    table = (STATIC / "routes.js").read_text().partition("export const previews")[0]
    return dict(re.findall(r'(\w+): route\(\s*"([^"]+)"', table))


def application(url: str, key: str) -> Scheduler:
    app = Scheduler(url, name="shop", key=key)

    @app.task(name="fail", max_retries=0)
    async def fail(data: Any, ctx: Context) -> None:
        await ctx.run("check", bool, 1)
        raise NonRetryable("declined")

    @app.task(name="ask")
    async def ask(to: str | None, ctx: Context) -> Any:
        answer = await ctx.ask("What now?", Any, timeout="1h", to=to)
        return answer and answer.value

    @app.task(name="listen")
    async def listen(ctx: Context) -> None:
        await ctx.receive("first", topic="never", timeout="1h")

    return app


class Perform(Protocol):
    async def __call__(
        self, place: str, fields: dict[str, str] | None = None, *, row: str = "", text: str = ""
    ) -> None:
        """Opens `place`, presses the route's button (in the `row` and with the `text` given), fills
        in the `fields` and sends them."""


@dataclass
class Scene:
    """`name` is unique to this run of a case. `value` is what it types into JSON fields."""

    client: Client
    name: str
    value: Any
    hook: Hook
    hook_url: str
    perform: Perform

    @property
    def typed(self) -> str:
        return json.dumps(self.value)

    def is_value(self, stored: Any) -> bool:
        """Compares texts, because 1 == 1.0."""
        return json.dumps(stored, sort_keys=True) == json.dumps(self.value, sort_keys=True)

    async def send(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        response = await self.client.transport.request(method, f"/v1/{path}", data)
        return json.loads(response.body or "null")

    async def get(self, path: str) -> Any:
        return await self.send("GET", path)

    async def items(self, path: str) -> Any:
        return (await self.get(path))["items"]

    async def eventually(self, path: str, condition: Callable[[Any], object]) -> Any:
        async with asyncio.timeout(60):
            while not condition(found := await self.get(path)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return found

    async def waiting_job(self, **fields: Any) -> str:
        """Submits a job that no worker takes."""
        job = await self.send("POST", "jobs", {"name": self.name, "queue": self.name, **fields})
        return str(job["id"])

    async def served_job(self, task: str, **payload: Any) -> str:
        return str((await self.send("POST", "jobs", {"name": task, "payload": payload}))["id"])

    async def failed_job(self) -> str:
        job_id = await self.served_job("fail", data="before")
        await self.eventually(f"jobs/{job_id}", lambda job: job["status"] == "failed")
        return job_id

    async def workflow(self, **step: Any) -> str:
        steps = [{"id": "load", **(step or {"name": self.name})}]
        return str((await self.send("POST", "workflows", {"name": "w", "steps": steps}))["id"])

    async def schedule(self) -> str:
        await self.send("PUT", f"schedules/{self.name}", {"name": self.name, "schedule": YEARLY})
        return f"#schedules?schedule={self.name}"

    async def pipeline(self, name: str = "") -> str:
        name = name or self.name
        workflow = {"name": name, "steps": [{"id": "load", "name": name}]}
        await self.client.schedules.put(name, schedule="0 2 * * *", workflow=workflow)
        return f"#schedules?grid={name}"

    async def finished_date(self, name: str = "") -> Any:
        """Runs a date of a pipeline, and returns its entry in the ledger."""
        name = name or self.name
        await self.client.schedules.backfill(name, DAY, DAY)
        path = f"schedules/{name}/dates?from={DAY}&to={DAY}"
        dates = await self.eventually(path, lambda page: page["items"])
        (date,) = dates["items"]
        await self.client.workflows.mark(date["workflow_id"], "load", "completed", output=None)
        return date

    async def template(self, task: str) -> str:
        job = {"name": task, "payload": {name: {"$param": name} for name in ("data", "id", "note")}}
        parameters: Any = {"data": {"type": "any"}, "id": {"type": "integer"}, "note": {}}
        await self.client.templates.set(self.name, job=job, parameters=parameters)
        return f"#templates?template={self.name}"

    async def alert(self, **fields: Any) -> None:
        rule = {"watch": "waiting", "limit": 1, "queue": self.name, **fields}
        await self.send("PUT", f"alerts/{self.name}", rule)

    async def channel(self) -> None:
        await self.client.channels.set(self.name, "webhook", url=self.hook_url)

    async def has(self, collection: str) -> bool:
        return self.name in [each["name"] for each in await self.items(collection)]


Case = Callable[[Scene], Awaitable[None]]
CASES: dict[str, Case] = {}
WITH_FORM: set[str] = set()


def case(route: str, *, has_form: bool = False) -> Callable[[Case], Case]:
    def register(function: Case) -> Case:
        CASES[route] = function
        if has_form:
            WITH_FORM.add(route)
        return function

    return register


# -- jobs ------------------------------------------------------------------------------------------


@case("submitJob", has_form=True)
async def submit_job(scene: Scene) -> None:
    await scene.perform("#jobs", {"name": scene.name, "payload": scene.typed})
    (job,) = await scene.items(f"jobs?name={scene.name}")
    assert scene.is_value(job["payload"])


@case("changeJob", has_form=True)
async def change_job(scene: Scene) -> None:
    job_id = await scene.waiting_job(payload="before")
    await scene.perform(f"#jobs?job={job_id}", {"payload": scene.typed}, text="Change")
    assert scene.is_value((await scene.get(f"jobs/{job_id}"))["payload"])


@case("cloneJob")
async def clone_job(scene: Scene) -> None:
    await scene.perform(f"#jobs?job={await scene.waiting_job()}")
    assert len(await scene.items(f"jobs?name={scene.name}")) == 2


@case("retryJob")
async def retry_job(scene: Scene) -> None:
    job_id = await scene.failed_job()
    await scene.perform(f"#jobs?job={job_id}")
    job = await scene.eventually(f"jobs/{job_id}", lambda job: job["status"] == "failed")
    assert job["attempt"] == 2


@case("replayJobs", has_form=True)
async def replay_job(scene: Scene) -> None:
    job_id = await scene.failed_job()
    await scene.perform(f"#jobs?job={job_id}", {"payload": f'{{"data": {scene.typed}}}'})
    job = await scene.eventually(f"jobs/{job_id}", lambda job: job["status"] == "failed")
    assert job["attempt"] == 2
    assert scene.is_value(job["payload"]["data"])


@case("purgeJobs")
async def purge_jobs(scene: Scene) -> None:
    await scene.failed_job()
    (group,) = await scene.items("dlq/groups")
    await scene.perform(f"#failures?group={group['group']}")
    assert not await scene.items("dlq")


@case("cancelJobs")
async def cancel_job(scene: Scene) -> None:
    job_id = await scene.waiting_job()
    await scene.perform(f"#jobs?job={job_id}")
    assert (await scene.get(f"jobs/{job_id}"))["status"] == "cancelled"


@case("undo")
async def undo(scene: Scene) -> None:
    await scene.schedule()
    await scene.client.schedules.delete(scene.name)
    await scene.perform("#schedules", row=scene.name)
    assert (await scene.get(f"schedules/{scene.name}"))["name"] == scene.name


@case("sendMessage", has_form=True)
async def send_message(scene: Scene) -> None:
    job_id = await scene.served_job("listen")
    await scene.eventually(f"jobs/{job_id}/mailbox", lambda mailbox: mailbox["receiving"])
    await scene.perform(f"#jobs?job={job_id}", {"topic": "other", "payload": scene.typed})
    (message,) = await scene.items(f"jobs/{job_id}/messages")
    assert scene.is_value(message["payload"])


async def assert_answered(scene: Scene, job_id: str) -> None:
    job = await scene.eventually(f"jobs/{job_id}", lambda job: job["finished_at"])
    assert job["status"] == "completed"
    assert scene.is_value(job["output"])


@case("answer", has_form=True)
async def answer(scene: Scene) -> None:
    job_id = await scene.served_job("ask", to=None)
    await scene.perform(f"#jobs?job={job_id}", {"": scene.typed})
    await assert_answered(scene, job_id)


@case("answerByLink", has_form=True)
async def answer_by_link(scene: Scene) -> None:
    await scene.channel()
    job_id = await scene.served_job("ask", to=scene.name)
    while not (link := (await scene.hook.next()).get("data", {}).get("link")):
        pass  # The receiver also has the messages of other cases.
    await scene.perform(f"answer/{link.rpartition('/')[2]}", {"": scene.typed, "who": MARKUP})
    await assert_answered(scene, job_id)


# -- schedules -------------------------------------------------------------------------------------


@case("createSchedule", has_form=True)
async def create_schedule(scene: Scene) -> None:
    fields = {"id": scene.name, "name": "t", "payload": scene.typed, "schedule": YEARLY}
    await scene.perform("#schedules", fields)
    assert scene.is_value((await scene.get(f"schedules/{scene.name}"))["payload"])


@case("changeSchedule", has_form=True)
async def change_schedule(scene: Scene) -> None:
    place = await scene.schedule()
    before = await scene.send("PATCH", f"schedules/{scene.name}", {"payload": "before"})
    await scene.perform(place, {"payload": scene.typed})
    stored = await scene.get(f"schedules/{scene.name}")
    assert scene.is_value(stored["payload"])
    assert stored["version"] == before["version"] + 1


@case("deleteSchedule")
async def delete_schedule(scene: Scene) -> None:
    await scene.perform(await scene.schedule())
    assert scene.name not in [each["id"] for each in await scene.items("schedules")]


@case("pauseSchedule", has_form=True)
async def pause_schedule(scene: Scene) -> None:
    await scene.perform(await scene.schedule(), {"note": MARKUP})
    stored = await scene.get(f"schedules/{scene.name}")
    assert (stored["paused"], stored["note"]) == (True, MARKUP)


@case("resumeSchedule")
async def resume_schedule(scene: Scene) -> None:
    place = await scene.schedule()
    await scene.client.schedules.pause(scene.name)
    await scene.perform(place)
    assert not (await scene.get(f"schedules/{scene.name}"))["paused"]


@case("triggerSchedule")
async def trigger_schedule(scene: Scene) -> None:
    place = await scene.schedule()
    await scene.send("PATCH", f"schedules/{scene.name}", {"overlap": "allow_all"})
    await scene.perform(place)
    assert len(await scene.items(f"jobs?name={scene.name}")) == 1


@case("backfill", has_form=True)
async def backfill(scene: Scene) -> None:
    await scene.perform(await scene.pipeline(), {"from": DAY, "to": DAY, "note": MARKUP})
    (started,) = await scene.items(f"schedules/{scene.name}/backfills")
    assert (started["total"], started["note"]) == (1, MARKUP)


@case("cancelBackfill", has_form=True)
async def cancel_backfill(scene: Scene) -> None:
    place = await scene.pipeline()
    await scene.client.schedules.backfill(scene.name, DAY, "2025-03-03", max_parallel=1)
    await scene.perform(place)
    (cancelled,) = await scene.items(f"schedules/{scene.name}/backfills")
    assert cancelled["status"] == "cancelled"


@case("skipDates")
async def skip_dates(scene: Scene) -> None:
    late = (await fill(scene.client))[LATE]
    await scene.perform("#schedules?grid=sales", row=late)
    skipped = await scene.items("schedules/sales/dates?status=skipped")
    assert late in [each["date"] for each in skipped]


async def assert_one_rerun(scene: Scene, workflow_id: str) -> None:
    run = await scene.eventually(f"workflows/{workflow_id}", lambda run: not run["finished_at"])
    assert run["steps"][0]["reruns"] == 1


@case("rerunDates", has_form=True)
async def rerun_dates(scene: Scene) -> None:
    place = await scene.pipeline()
    date = await scene.finished_date()
    await scene.perform(place, text="Rerun dates")
    await assert_one_rerun(scene, date["workflow_id"])


@case("rerunStale")
async def rerun_stale(scene: Scene) -> None:
    upstream = f"{scene.name}-source"
    await scene.pipeline(upstream)
    place = await scene.pipeline()
    date = await scene.finished_date()
    reader = {"nominal_at": date["interval_end"], "schedule_id": scene.name}
    used = {"from": date["interval_start"], "to": date["interval_end"], "logical_time": reader}
    await scene.send("POST", f"schedules/{upstream}/uses", used)
    await scene.finished_date(upstream)
    await scene.perform(place)
    await scene.eventually(f"jobs?name={scene.name}&status=pending", lambda page: page["items"])
    assert len(await scene.items(f"jobs?name={scene.name}")) == 2


# -- workflows and templates -----------------------------------------------------------------------


def workflow_case(route: str, before: str, status: str) -> None:
    @case(route)
    async def change_status(scene: Scene) -> None:
        workflow_id = await scene.workflow()
        if before:
            await scene.send("POST", f"workflows/{workflow_id}/{before}", {})
        await scene.perform(f"#workflows?workflow={workflow_id}")
        assert (await scene.get(f"workflows/{workflow_id}"))["status"] == status


workflow_case("pauseWorkflow", "", "paused")
workflow_case("resumeWorkflow", "pause", "running")
workflow_case("cancelWorkflow", "", "cancelled")
workflow_case("retryWorkflow", "cancel", "running")


@case("rerunWorkflow", has_form=True)
async def rerun_workflow(scene: Scene) -> None:
    workflow_id = await scene.workflow()
    await scene.client.workflows.mark(workflow_id, "load", "completed", output=None)
    await scene.perform(f"#workflows?workflow={workflow_id}")
    await assert_one_rerun(scene, workflow_id)


async def assert_output(scene: Scene, workflow_id: str) -> None:
    run = await scene.eventually(f"workflows/{workflow_id}", lambda run: run["finished_at"])
    assert scene.is_value(run["steps"][0]["output"])


@case("markStep", has_form=True)
async def mark_step(scene: Scene) -> None:
    workflow_id = await scene.workflow()
    await scene.perform(f"#workflows?workflow={workflow_id}&step=load", {"output": scene.typed})
    await assert_output(scene, workflow_id)


@case("sendEvent", has_form=True)
async def send_event(scene: Scene) -> None:
    workflow_id = await scene.workflow(wait_for={"event": scene.name})
    place = f"#workflows?workflow={workflow_id}"
    await scene.perform(place, {"payload": scene.typed}, text=scene.name)
    await assert_output(scene, workflow_id)


@case("submitTemplate", has_form=True)
async def submit_template(scene: Scene) -> None:
    fields = {"data": scene.typed, "id": str(LARGE), "note": MARKUP}
    await scene.perform(await scene.template(scene.name), fields)
    (job,) = await scene.items(f"jobs?name={scene.name}")
    assert scene.is_value(job["payload"].pop("data"))
    assert job["payload"] == {"id": LARGE, "note": MARKUP}


@case("activateTemplate", has_form=True)
async def activate_template(scene: Scene) -> None:
    await scene.template("old")
    await scene.perform(await scene.template("new"), {"reason": MARKUP})
    activations = (await scene.get(f"templates/{scene.name}/history"))["activations"]
    assert [each["version"] for each in activations if each["reason"] == MARKUP] == [1]


# -- queues, tasks and keys ------------------------------------------------------------------------


def limit_case(route: str, path: str) -> None:
    @case(route, has_form=True)
    async def change_limit(scene: Scene) -> None:
        own_path = path.format(scene.name)
        await scene.send("PATCH", own_path, {"concurrency": 1, "rate": "5/s"})
        fields = {"concurrency": "7"}
        if route == "changeQueue":
            fields["windows"] = '[{"from": "22:00", "to": "06:00"}]'
        await scene.perform("#queues", fields, row=scene.name)
        stored = await scene.get(own_path)
        assert bool(stored.get("windows")) == ("windows" in fields)
        assert (stored["concurrency"], stored["rate"]) == (7, "5/s")


def pause_cases(subject: str, path: str) -> None:
    @case(f"pause{subject}", has_form=True)
    async def pause(scene: Scene) -> None:
        own_path = path.format(scene.name)
        await scene.send("PATCH", own_path, {"concurrency": 1})
        await scene.perform("#queues", {"note": MARKUP}, row=scene.name)
        stored = await scene.get(own_path)
        assert (stored["paused"], stored["note"]) == (True, MARKUP)

    @case(f"resume{subject}")
    async def resume(scene: Scene) -> None:
        own_path = path.format(scene.name)
        await scene.send("PATCH", own_path, {"concurrency": 1})
        await scene.send("POST", f"{own_path}/pause", {})
        await scene.perform("#queues", row=scene.name)
        assert not (await scene.get(own_path))["paused"]


def breaker_case(route: str, path: str) -> None:
    @case(route)
    async def close_breaker(scene: Scene) -> None:
        own_path = path.format(scene.name)
        await scene.send("PATCH", own_path, {"breaker": 3})
        await scene.send("POST", f"{own_path}/breaker", {"open": True})
        await scene.perform("#queues", row=scene.name)
        assert not (await scene.get(own_path))["breaker_opened_at"]


limit_case("changeQueue", "queues/{}")
limit_case("changeTask", "tasks/{}")
limit_case("changeKey", "limits/{}")
limit_case("changeKeyValue", "limits/customer/{}")
pause_cases("Queue", "queues/{}")
pause_cases("Task", "tasks/{}")
pause_cases("KeyValue", "limits/customer/{}")
breaker_case("closeTaskBreaker", "tasks/{}")
breaker_case("closeKeyBreaker", "limits/customer/{}")


@case("purgeQueue")
async def purge_queue(scene: Scene) -> None:
    job_id = await scene.waiting_job()
    await scene.perform("#queues", row=scene.name)
    assert (await scene.get(f"jobs/{job_id}"))["status"] == "cancelled"


# -- alerts ----------------------------------------------------------------------------------------


@case("createAlert", has_form=True)
async def create_alert(scene: Scene) -> None:
    await scene.perform("#alerts", {"name": scene.name, "note": MARKUP})
    assert (await scene.get(f"alerts/{scene.name}"))["note"] == MARKUP


@case("changeAlert", has_form=True)
async def change_alert(scene: Scene) -> None:
    await scene.alert(for_seconds=90)
    await scene.perform("#alerts", {"note": MARKUP}, row=scene.name)
    stored = await scene.get(f"alerts/{scene.name}")
    assert (stored["note"], stored["for_seconds"]) == (MARKUP, 90)


@case("deleteAlert")
async def delete_alert(scene: Scene) -> None:
    await scene.alert()
    await scene.perform("#alerts", row=scene.name)
    assert not await scene.has("alerts")


@case("acknowledge")
async def acknowledge(scene: Scene) -> None:
    await scene.alert()
    await scene.waiting_job()
    await scene.eventually(f"alerts/{scene.name}", lambda alert: alert["open"])
    await scene.perform("#alerts", row=scene.name)
    (incident,) = (await scene.get(f"alerts/{scene.name}"))["incidents"]
    assert incident["acknowledged_by"]


@case("createChannel", has_form=True)
async def create_channel(scene: Scene) -> None:
    await scene.perform("#alerts", {"name": scene.name, "url": scene.hook_url})
    assert await scene.has("channels")


@case("testChannel")
async def send_test_message(scene: Scene) -> None:
    await scene.channel()
    await scene.perform("#alerts", row=scene.name)
    bodies = [scene.hook.got.get_nowait()[1] for _ in range(scene.hook.got.qsize())]
    assert sum(b"this channel works" in body for body in bodies) == 1


@case("deleteChannel")
async def delete_channel(scene: Scene) -> None:
    await scene.channel()
    await scene.perform("#alerts", row=scene.name)
    assert not await scene.has("channels")


# -- applications and the cluster ------------------------------------------------------------------


@case("pinVersion")
async def pin_version(scene: Scene) -> None:
    await scene.perform("#apps")
    assert (await scene.get("apps/shop"))["pinned"]


@case("unpinVersion")
async def unpin_version(scene: Scene) -> None:
    await scene.send("PUT", "apps/shop/pin", {"version": (await scene.get("apps/shop"))["current"]})
    await scene.perform("#apps")
    assert not (await scene.get("apps/shop"))["pinned"]


@case("resizeWorker", has_form=True)
async def resize_worker(scene: Scene) -> None:
    worker = {"speaks": ["resize"], "name": scene.name, "queues": [scene.name], "tasks": ["t"]}
    worker_id = (await scene.send("POST", "workers", worker))["worker_id"]
    await scene.perform("#cluster", {"slots": "3"}, row=scene.name)
    assert (await scene.get(f"workers/{worker_id}"))["slots"] == 3


@case("drainWorker")
async def drain_worker(scene: Scene) -> None:
    worker = {"speaks": [], "name": scene.name, "slots": 1, "queues": [scene.name], "tasks": ["t"]}
    worker_id = (await scene.send("POST", "workers", worker))["worker_id"]
    await scene.perform("#cluster", row=scene.name)
    assert (await scene.get(f"workers/{worker_id}"))["status"] == "draining"


@case("transferLeadership")
async def transfer_leadership(scene: Scene) -> None:
    members = (await scene.get("cluster"))["members"]
    follower = next(each["id"] for each in members if each["role"] != "leader")
    await scene.perform("#cluster", row=follower)
    await scene.eventually("cluster", lambda cluster: cluster["leader_id"] == follower)
