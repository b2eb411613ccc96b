"""A fake of the Kubernetes Jobs API on loopback, written from the API reference.

A duplicate name gets 409. Watches start at a `resourceVersion` and end with 410 if it is too old.
Logs have timestamps and can be followed. Deleting a Job without a `propagationPolicy` orphans its
pods. The pods run as local processes (see `pods.py`).
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from typing import Any
from uuid import uuid4

from aiohttp import web

from chaos.live.delegated.pods import SECOND, Object, Pod, moment

NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")  # a Job's name must be a valid label
REASONS = {
    400: "BadRequest", 401: "Unauthorized", 403: "Forbidden", 404: "NotFound", 409: "AlreadyExists",
    410: "Expired", 422: "Invalid", 429: "TooManyRequests", 500: "InternalError",
    503: "ServiceUnavailable",
}  # fmt: skip
JOBS = "/apis/batch/v1/namespaces/{namespace}/jobs"
PODS = "/api/v1/namespaces/{namespace}/pods"


def refusal(code: int, message: str) -> Object:
    """Builds the `Status` object that every error response contains."""
    return {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": message, "reason": REASONS[code], "code": code}  # fmt: skip


class Refused(Exception):
    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class FakeKubernetes:
    """`created` counts Jobs by name. Requests must carry `token`. `faults` holds the (status,
    headers) that the next requests get instead of their normal responses."""

    def __init__(self, token: str = "first") -> None:
        self.token = token
        self.url = ""
        self.created: Counter[str] = Counter()
        self.asked: set[tuple[str, str]] = set()  # (resource, verb), as in RBAC roles
        self.faults: list[tuple[int, dict[str, str]]] = []
        self.log_faults: list[tuple[int, str]] = []  # Status and body for the next log requests.
        self.suspends_new_jobs = False  # As Kueue does.
        self.jobs: dict[str, Object] = {}
        self.pods: dict[str, Pod] = {}
        self._version = 100
        self._events: list[tuple[int, str, Object]] = []  # version, event type, object
        self._oldest = 0  # the oldest version whose events are kept
        self._news = asyncio.Condition()
        self._tasks: set[asyncio.Task[Any]] = set()

    @asynccontextmanager
    async def serving(self, port: int = 0) -> AsyncIterator[FakeKubernetes]:
        app = web.Application(middlewares=[self._guard])
        app.router.add_post(JOBS, self._create)
        app.router.add_get(JOBS, self._list_jobs)
        app.router.add_get(JOBS + "/{name}", self._get_job)
        app.router.add_delete(JOBS + "/{name}", self._delete_job)
        app.router.add_get(PODS, self._list_pods)
        app.router.add_delete(PODS + "/{name}", self._delete_pod)
        app.router.add_get(PODS + "/{name}/log", self._log)
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()
        self.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        try:
            yield self
        finally:
            await asyncio.gather(*(pod.end(0) for pod in self.pods.values()))
            for task in [*self._tasks]:
                task.cancel()
            await runner.cleanup()

    def pod_of(self, job: str) -> Pod:
        """Returns the Job's latest pod."""
        return [pod for pod in self.pods.values() if self._job_of(pod) == job][-1]

    def compact(self) -> None:
        """Simulates an etcd compaction, after which older watches cannot resume."""
        self._oldest = self._version
        self._events.clear()

    async def lose_node(self, job: str) -> None:
        """Simulates the loss of a node, after which the garbage collector deletes the pod."""
        pod = self.pod_of(job)
        pod.condition("DisruptionTarget", "True", "DeletionByPodGC", "PodGC: node not found")
        await self._remove_pod(pod, 0)

    async def suspend(self, name: str) -> None:
        """Deletes the Job's pod, which does not count as a failure."""
        job = self.jobs[name]
        job["spec"]["suspend"] = True
        job["status"]["conditions"] = [{"type": "Suspended", "status": "True"}]
        await self._remove_pod(self.pod_of(name), 5)

    def resume(self, name: str) -> None:
        job = self.jobs[name]
        job["spec"]["suspend"] = False
        job["status"]["conditions"] = [{"type": "Suspended", "status": "False"}]
        self._make_pod(job)

    async def exceed_deadline(self, name: str) -> None:
        failed = {"type": "Failed", "status": "True", "reason": "DeadlineExceeded"}
        self.jobs[name]["status"]["conditions"] = [failed]
        await self._remove_pod(self.pod_of(name), 0)

    # -- objects and what happens to them --------------------------------------------------------

    @staticmethod
    def _job_of(pod: Pod) -> str:
        return str(pod.seen["metadata"]["labels"]["job-name"])

    def _happened(self, what: str, thing: Object) -> None:
        self._version += 1
        thing["metadata"]["resourceVersion"] = str(self._version)
        self._events.append((self._version, what, json.loads(json.dumps(thing))))
        self._spawn(self._tell())

    async def _tell(self) -> None:
        async with self._news:
            self._news.notify_all()

    def _spawn(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _changed(self, pod: Pod) -> None:
        self._happened("MODIFIED", pod.seen)
        job = self.jobs.get(self._job_of(pod))
        if job is None or not pod.is_over:
            return
        is_deleted = "deletionTimestamp" in pod.seen["metadata"]
        is_good = pod.seen["status"]["phase"] == "Succeeded" and not is_deleted
        self._end_job(job, "Complete" if is_good else "Failed")

    def _end_job(self, job: Object, kind: str) -> None:
        """Ends a Job after its first pod, as with `backoffLimit: 0`."""
        conditions = job["status"].get("conditions", [])
        if any(each["status"] == "True" for each in conditions):  # It has ended or is suspended.
            return
        told = {"type": kind, "status": "True"}
        if kind == "Failed":
            text = "Job has reached the specified backoff limit"
            told |= {"reason": "BackoffLimitExceeded", "message": text}
        job["status"]["conditions"] = [*conditions, told]
        self._happened("MODIFIED", job)
        if (seconds := job["spec"].get("ttlSecondsAfterFinished")) is not None:
            self._spawn(self._expire(job, seconds))

    async def _expire(self, job: Object, seconds: float) -> None:
        await asyncio.sleep(seconds)
        if self.jobs.get(job["metadata"]["name"]) is job:
            await self._remove_job(job, "Background", 0)

    async def _remove_pod(self, pod: Pod, grace_seconds: float) -> None:
        pod.seen["metadata"]["deletionTimestamp"] = moment()
        self._happened("MODIFIED", pod.seen)
        await pod.end(grace_seconds)
        if self.pods.pop(pod.name, None) is not None:
            self._happened("DELETED", pod.seen)
            if (job := self.jobs.get(self._job_of(pod))) is not None:
                self._end_job(job, "Failed")

    async def _remove_job(self, job: Object, policy: str, grace_seconds: float | None) -> None:
        name = job["metadata"]["name"]
        pods = [pod for pod in self.pods.values() if self._job_of(pod) == name]
        ends = [self._remove_pod(pod, self._grace(pod, grace_seconds)) for pod in pods]
        if policy == "Foreground":
            job["metadata"]["deletionTimestamp"] = moment()
            self._happened("MODIFIED", job)
            await asyncio.gather(*ends)
        if self.jobs.pop(name, None) is not None:
            self._happened("DELETED", job)
        if policy == "Background":
            await asyncio.gather(*ends)
        elif policy == "Orphan":
            for end in ends:
                end.close()

    @staticmethod
    def _grace(pod: Pod, asked: float | None) -> float:
        own = pod.seen["spec"].get("terminationGracePeriodSeconds", 30)
        return float(own if asked is None else asked)

    # -- requests --------------------------------------------------------------------------------

    @web.middleware
    async def _guard(self, request: web.Request, handler: Any) -> web.StreamResponse:
        self.asked.add(_right(request))
        if self.faults:
            status, headers = self.faults.pop(0)
            return web.json_response(
                refusal(status, "so it was asked"), status=status, headers=headers
            )
        if request.headers.get("Authorization") != f"Bearer {self.token}":
            return web.json_response(refusal(401, "Unauthorized"), status=401)
        try:
            answer: web.StreamResponse = await handler(request)
        except Refused as error:
            return web.json_response(refusal(error.code, str(error)), status=error.code)
        return answer

    async def _create(self, request: web.Request) -> web.Response:
        job = await request.json()
        name = job["metadata"]["name"]
        _check(job)
        if name in self.jobs:
            raise Refused(409, f'jobs.batch "{name}" already exists')
        self.created[name] += 1
        job["metadata"] |= {"uid": str(uuid4()), "creationTimestamp": moment(),
                            "namespace": request.match_info["namespace"]}  # fmt: skip
        own = {"batch.kubernetes.io/controller-uid": job["metadata"]["uid"]}
        job["spec"]["selector"] = {"matchLabels": own}
        job["status"] = {}
        self.jobs[name] = job
        self._happened("ADDED", job)
        if self.suspends_new_jobs:
            job["spec"]["suspend"] = True
            job["status"]["conditions"] = [{"type": "Suspended", "status": "True"}]
        else:
            self._make_pod(job)
        return web.json_response(job, status=201)

    def _make_pod(self, job: Object) -> None:
        name, template = job["metadata"]["name"], job["spec"]["template"]
        own = job["spec"]["selector"]["matchLabels"]
        own = own | {"job-name": name, "batch.kubernetes.io/job-name": name}
        labels = {**template.get("metadata", {}).get("labels", {}), **own}
        seen = {"metadata": {"name": f"{name}-{uuid4().hex[:5]}", "labels": labels},
                "spec": template["spec"]}  # fmt: skip
        pod = Pod(json.loads(json.dumps(seen)), self._changed)
        self.pods[pod.name] = pod
        self._happened("ADDED", pod.seen)
        pod.begin()

    def _job(self, request: web.Request) -> Object:
        name = request.match_info["name"]
        if name not in self.jobs:
            raise Refused(404, f'jobs.batch "{name}" not found')
        return self.jobs[name]

    async def _get_job(self, request: web.Request) -> web.Response:
        return web.json_response(self._job(request))

    async def _delete_job(self, request: web.Request) -> web.Response:
        job, options = self._job(request), await _options(request)
        policy = options.get("propagationPolicy", "Orphan")  # the default of batch/v1
        self._spawn(self._remove_job(job, policy, None))
        return web.json_response({"kind": "Status", "status": "Success"})

    async def _delete_pod(self, request: web.Request) -> web.Response:
        pod, options = self._pod(request), await _options(request)
        self._spawn(self._remove_pod(pod, self._grace(pod, options.get("gracePeriodSeconds"))))
        return web.json_response(pod.seen)

    async def _list_jobs(self, request: web.Request) -> web.StreamResponse:
        return await self._list(request, "JobList", [*self.jobs.values()])

    async def _list_pods(self, request: web.Request) -> web.StreamResponse:
        return await self._list(request, "PodList", [pod.seen for pod in self.pods.values()])

    async def _list(
        self, request: web.Request, kind: str, found: list[Object]
    ) -> web.StreamResponse:
        if request.query.get("watch") in ("1", "true"):
            return await self._watch(request, kind)
        items = [each for each in found if _is_meant(request, each)]
        metadata = {"resourceVersion": str(self._version)}
        return web.json_response({"kind": kind, "metadata": metadata, "items": items})

    async def _watch(self, request: web.Request, kind: str) -> web.StreamResponse:
        """Streams one JSON event per line until `timeoutSeconds` have passed."""
        after = int(request.query.get("resourceVersion") or self._version)
        answer = web.StreamResponse(headers={"Content-Type": "application/json"})
        await answer.prepare(request)
        with suppress(TimeoutError, ConnectionError):
            async with asyncio.timeout(float(request.query.get("timeoutSeconds", 1800))):
                while after >= self._oldest:
                    for version, what, thing in [*self._events]:
                        is_kind = ("template" in thing["spec"]) == (kind == "JobList")
                        if version > after and is_kind and _is_meant(request, thing):
                            await _say(answer, {"type": what, "object": thing})
                    after = max(after, self._version)
                    async with self._news:
                        await self._news.wait_for(lambda seen=after: self._version > seen)
                expired = refusal(410, f"too old resource version: {after} ({self._oldest})")
                await _say(answer, {"type": "ERROR", "object": expired})
        return answer

    def _pod(self, request: web.Request) -> Pod:
        name = request.match_info["name"]
        if name not in self.pods:
            raise Refused(404, f'pods "{name}" not found')
        return self.pods[name]

    async def _log(self, request: web.Request) -> web.StreamResponse:
        """`sinceTime` is truncated to whole seconds, as it is for the kubelet."""
        pod, query = self._pod(request), request.query
        if pod.process is None:
            text = f'container "main" in pod "{pod.name}" is waiting to start: ContainerCreating'
            raise Refused(400, text)
        if self.log_faults:
            status, text = self.log_faults.pop(0)
            return web.Response(status=status, text=text)
        since = 0
        if "sinceTime" in query:
            since = int(datetime.fromisoformat(query["sinceTime"]).timestamp()) * SECOND
        answer = web.StreamResponse(headers={"Content-Type": "text/plain"})
        await answer.prepare(request)
        with suppress(ConnectionError):  # the client has disconnected
            await self._tell_log(pod, query, since, answer)
        return answer

    @staticmethod
    async def _tell_log(
        pod: Pod, query: Mapping[str, str], since: int, answer: web.StreamResponse
    ) -> None:
        told = pod.rotated
        while True:
            lines, told = pod.lines[told:], len(pod.lines)
            for at, text in lines:
                stamp = f"{moment(at)} " if query.get("timestamps") == "true" else ""
                if at >= since:
                    await answer.write(f"{stamp}{text}\n".encode())
            if query.get("follow") != "true" or (pod.is_over and told == len(pod.lines)):
                return
            async with pod.told:
                await pod.told.wait_for(lambda seen=told: len(pod.lines) > seen or pod.is_over)


def _check(job: Object) -> None:
    name, spec = job["metadata"]["name"], job["spec"]["template"]["spec"]
    if not NAME.fullmatch(name):
        raise Refused(422, f'Job.batch "{name}" is invalid: metadata.name: Invalid value: "{name}"')
    if spec.get("restartPolicy") not in ("Never", "OnFailure"):
        text = 'Required value: valid values: "OnFailure", "Never"'
        raise Refused(
            422, f'Job.batch "{name}" is invalid: spec.template.spec.restartPolicy: {text}'
        )
    for index, container in enumerate(spec["containers"]):
        if not container.get("image"):
            place = f"spec.template.spec.containers[{index}].image"
            raise Refused(422, f'Job.batch "{name}" is invalid: {place}: Required value')


def _right(request: web.Request) -> tuple[str, str]:
    """Returns the resource and verb that an RBAC role must allow for this request."""
    resource, _, rest = request.path.partition("/namespaces/")[2].partition("/")[2].partition("/")
    if rest.endswith("/log"):
        return f"{resource}/log", "get"
    verbs = {"POST": "create", "DELETE": "delete", "GET": "get" if rest else "list"}
    return resource, "watch" if "watch" in request.query else verbs[request.method]


async def _options(request: web.Request) -> Mapping[str, Any]:
    """Reads the delete options from the query string and the body."""
    told = {**request.query, **(await request.json() if request.can_read_body else {})}
    if "gracePeriodSeconds" in told:
        told["gracePeriodSeconds"] = int(told["gracePeriodSeconds"])
    return told


def _is_meant(request: web.Request, thing: Object) -> bool:
    labels = thing["metadata"].get("labels", {})
    wanted = [part for part in request.query.get("labelSelector", "").split(",") if part]
    name = request.query.get("fieldSelector", "").removeprefix("metadata.name=")
    return all(
        labels.get(key) == value for key, _, value in (each.partition("=") for each in wanted)
    ) and (not name or thing["metadata"]["name"] == name)


async def _say(answer: web.StreamResponse, event: Object) -> None:
    await answer.write(json.dumps(event).encode() + b"\n")
