"""Runs a job as a Kubernetes Job with one pod, and interprets that pod's status."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec

from ..base import (
    EngineRefused,
    EngineUnavailable,
    LogUnreadable,
    OutputLine,
    ProgramExit,
    WorkFailed,
    WorkLost,
    restart_notice,
)
from ..containers.logs import Place, parse_log_timestamp
from ..shared_http_client import (
    EngineResponse,
    HttpApi,
    Query,
    iter_response_lines,
    read_engine_response,
    sleep_for_retry_after,
)
from .credentials import Access, RenewingToken
from .task_payload import MAIN_CONTAINER, MANAGED_BY_LABELS, KubernetesPayload, build_job_manifest

AGAIN_SECONDS = 5.0  # The delay before a disrupted pod is replaced.
TAIL_SECONDS = 0.2  # The pause before a log that ended early is requested again. It doubles.
TAIL_SECONDS_MAX = 5.0
MADE_SECONDS = 1.0  # The polling interval while a Job has no pod.
SUSPENDED_POLLS = 5  # A suspended Job may wait for hours, so its interval grows to this multiple.
STOP_SECONDS = 0.5  # The polling interval while a pod stops.
STOP_SECONDS_MAX = 10.0  # How long to wait beyond the grace period; the node may be gone.
SUSPENDED = "The Kubernetes Job is suspended. Waiting until it is resumed."
TERMINATING = "The pod is being deleted. Waiting for Kubernetes to replace it or to end the Job."
NO_POD = "Kubernetes has not created the pod yet. A quota or an admission policy may prevent it."
SELECTOR = ",".join(f"{name}={value}" for name, value in MANAGED_BY_LABELS.items())


# A pod that waits for one of these reasons will never start.
PERMANENT_WAIT_REASONS = ("InvalidImageName", "ErrImageNeverPull")
PULL_FAILURE_REASONS = ("ErrImagePull", "ImagePullBackOff")
PERMANENT_PULL_ERRORS = (
    "manifest unknown",
    "not found",
    "denied",
    "unauthorized",
    "invalid reference",
)
CREATING_REASONS = ("ContainerCreating", "PodInitializing", "")


class KubernetesEngine:
    """The `Engine` that runs one attempt of a job as a Kubernetes Job.

    `notify` receives the reason why the pod is waiting, or "" once the pod runs.
    """

    def __init__(
        self, api: KubernetesApi, asked: KubernetesPayload, notify: Callable[[str], None]
    ) -> None:
        self.where = api.where
        self._api = api
        self._task_payload = asked
        self._notify = notify
        self._logged_status = ""
        self._start_failure: ProgramExit | None = None
        self._pod: PodState | None = None  # The pod that `lines` has followed to its end.
        self._pod_id = ""  # The random suffix of the name of the pod that was followed last.

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        """Creates the Job. Kubernetes accepts each name once, so a repeated request creates no
        second Job."""
        body = build_job_manifest(self._task_payload, name, environment)
        reply = await self._api.call("POST", self._api.jobs, body)
        if reply.status == 409:
            if isinstance(reply.body, dict) and reply.body.get("reason") == "AlreadyExists":
                return False
            _body_or_raise(
                reply
            )  # Other conflicts are temporary, such as concurrent updates of a quota.
        if not reply.is_ok:
            # Quotas and admission policies are checked before the name, so the Job may exist.
            existing = await self._api.call("GET", f"{self._api.jobs}/{name}")
            if existing.is_ok:
                return False
            text = f"Kubernetes rejected the Job: {reply.message}"
            raise (WorkFailed if "exceeded quota" in text else EngineRefused)(text)
        return True

    # -- follow ----------------------------------------------------------------------------------

    async def lines(self, name: str, after: str) -> AsyncIterator[OutputLine]:
        """Yields the pod's log lines. A followed log can end early, so the log is read once more
        after the pod has ended.

        A position is that of `Place`, a slash and the pod's id: a Job that was suspended while it
        ran gets a new pod when it is resumed."""
        position, _, pod_id = after.partition("/")
        self._pod, self._pod_id, pause = None, self._pod_id or pod_id, TAIL_SECONDS
        while (pod := await self._wait_for_start(name)) is not None:
            previous_pod_id, self._pod_id = self._pod_id, pod.name[-5:]
            if previous_pod_id and previous_pod_id != self._pod_id:
                position = str(Place())
                yield restart_notice(f"{position}/{self._pod_id}")
            previous_position, self._pod = position, pod if pod.ended is not None else None
            if pod.has_begun:
                async for text, position in self._read(pod, previous_position):
                    yield OutputLine(text, f"{position}/{self._pod_id}")
            if pod.ended is not None:
                return
            pause = (
                TAIL_SECONDS if position != previous_position else min(2 * pause, TAIL_SECONDS_MAX)
            )
            await asyncio.sleep(pause)

    async def _wait_for_start(self, name: str) -> PodState | None:
        """Waits until the program runs or has ended, and returns the pod's state. Returns None if
        the program will never start.
        """
        seconds, loop = self._task_payload.start_seconds, asyncio.get_running_loop()
        try:
            async with asyncio.timeout(None) as limit, aclosing(self._states(name)) as states:
                async for pod in states:
                    if pod.has_begun or pod.ended is not None:
                        self._log_status("")
                        return pod
                    self._log_status(pod.waits_for)
                    if pod.is_hopeless:
                        self._start_failure = ProgramExit(1, pod.waits_for, retry=False)
                        return None
                    if pod.waits_for in (SUSPENDED, TERMINATING):
                        limit.reschedule(None)
                    elif limit.when() is None:
                        limit.reschedule(loop.time() + seconds)
        except TimeoutError:
            self._start_failure = ProgramExit(
                1, f"The pod did not start within {seconds:g} s. {self._logged_status}"
            )
        return None

    def _log_status(self, text: str) -> None:
        if text != self._logged_status:
            self._logged_status = text
            self._notify(text)

    async def _states(self, name: str) -> AsyncGenerator[PodState]:
        """Yields the pod's state after each change, until the Job has ended without a pod."""
        polls = 0
        while (job := await self._job(name)) is not None:
            query = _pod_query(job)
            pod_list = await self._list_pods(query)
            pod = _current_pod(job, pod_list["items"])
            if pod is None:
                if _final_condition(job) is not None:
                    return
                wait_reason = TERMINATING if pod_list["items"] else NO_POD
                wait_reason = SUSPENDED if job["spec"].get("suspend") else wait_reason
                yield PodState("", waits_for=wait_reason)
                polls = min(polls + 1, SUSPENDED_POLLS) if wait_reason == SUSPENDED else 1
                await asyncio.sleep(MADE_SECONDS * polls)
                continue
            yield parse_pod_state(pod, self._task_payload.memory)
            watch_query = {**query, "resourceVersion": pod_list["metadata"]["resourceVersion"]}
            async with aclosing(self._api.watch(self._api.pods, watch_query)) as events:
                async for event in events:
                    changed_pod = event["object"]
                    is_same = changed_pod["metadata"]["name"] == pod["metadata"]["name"]
                    if event["type"] == "DELETED" or _is_deleted(changed_pod) or not is_same:
                        break
                    yield parse_pod_state(changed_pod, self._task_payload.memory)

    async def _job(self, name: str) -> Mapping[str, Any] | None:
        reply = await self._api.call("GET", f"{self._api.jobs}/{name}")
        if reply.status == 404:
            return None
        job: Mapping[str, Any] = _body_or_raise(reply)
        return job

    async def _list_pods(self, query: Query) -> Any:
        return _body_or_raise(await self._api.call("GET", self._api.pods, query=query))

    async def _read(self, pod: PodState, after: str) -> AsyncIterator[tuple[str, str]]:
        """Yields the new lines of one response, each with the position after it."""
        position, error = Place(after), ""
        query: dict[str, str | int] = {"container": MAIN_CONTAINER, "timestamps": "true"}
        if pod.ended is None:
            query["follow"] = "true"
        if position.since:
            query["sinceTime"] = f"{datetime.fromtimestamp(position.since, UTC):%Y-%m-%dT%H:%M:%SZ}"
        try:
            async with self._api.log(pod.name, query) as lines:
                if isinstance(lines, EngineResponse):
                    error = f"Kubernetes answered {lines.status}: {lines.message}"
                else:
                    async for text in lines:
                        time, start = parse_log_timestamp(text)
                        # The kubelet reports errors with status 200, as a last line without a time.
                        error = "" if time else text[:300].decode(errors="replace")
                        if time and position.pass_frame(time):
                            yield text[start:].decode(errors="replace"), str(position)
        except EngineUnavailable as failure:
            if pod.ended is None:
                raise
            error = str(failure)
        if error and pod.ended is not None:
            raise LogUnreadable(error)
        if error:
            self._log_status(f"The pod is running, but its log cannot be read: {error}")

    async def ended(self, name: str) -> ProgramExit:
        """Returns how the Job ended. A pod that was preempted or deleted is replaced without using
        a retry of the job."""
        if self._start_failure is not None:
            return self._start_failure
        if self._pod is not None and self._pod.ended is not None:
            if self._pod.is_disrupted and self._pod.ended.exit_code:
                raise await self._retry_in_new_pod(
                    name, self._pod.ended.reason or "The pod was preempted or deleted"
                )
            return self._pod.ended
        job = await self._job(name)
        if job is None:
            return ProgramExit(1, "The Kubernetes Job was deleted outside Quorate")
        end = _final_condition(job)
        if end is None:
            raise EngineUnavailable(
                f"The Kubernetes Job {name} has not ended yet, so the worker keeps waiting for it."
            )
        if end["type"] == "Complete":
            return ProgramExit(
                0, log_error="the pod was deleted before the worker had read its log."
            )
        if end.get("reason") == "DeadlineExceeded":
            return ProgramExit(1, "The Kubernetes Job ran longer than its activeDeadlineSeconds")
        raise await self._retry_in_new_pod(name, "The pod was deleted, or its node is gone")

    async def _retry_in_new_pod(self, name: str, reason: str) -> WorkLost:
        await self.remove(name)
        return WorkLost(AGAIN_SECONDS, reason, "The job will start again in a new pod.")

    # -- end -------------------------------------------------------------------------------------

    async def stop(self, name: str, grace_seconds: float) -> None:
        """Stops the program with SIGTERM, then SIGKILL, by deleting its pod. That is quicker than
        deleting the Job.
        """
        job = await self._job(name)
        if job is None:
            return
        query = _pod_query(job)
        grace = {"gracePeriodSeconds": round(grace_seconds)}
        for pod in (await self._list_pods(query))["items"]:
            await self._api.call("DELETE", f"{self._api.pods}/{pod['metadata']['name']}", grace)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace_seconds + STOP_SECONDS_MAX
        while loop.time() < deadline:
            pods = (await self._list_pods(query))["items"]
            if all(parse_pod_state(pod, None).ended is not None for pod in pods):
                return
            await asyncio.sleep(STOP_SECONDS)

    async def remove(self, name: str) -> None:
        await remove_kubernetes_job(self._api, name)


async def remove_kubernetes_job(api: KubernetesApi, name: str) -> None:
    """Deletes the Job and its pod. Without a propagation policy, the pod would stay."""
    reply = await api.call("DELETE", f"{api.jobs}/{name}", {"propagationPolicy": "Background"})
    if reply.status != 404:
        _body_or_raise(reply)


async def list_kubernetes_jobs(api: KubernetesApi) -> list[str]:
    """Returns the names of all Jobs that Quorate manages in the namespace."""
    reply = await api.call("GET", api.jobs, query={"labelSelector": SELECTOR})
    return [job["metadata"]["name"] for job in _body_or_raise(reply)["items"]]


def _final_condition(job: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Returns the Job's Complete or Failed condition, or None if the Job has not ended. Other
    conditions, such as Suspended, do not end a Job.
    """
    conditions = (job.get("status") or {}).get("conditions") or []
    ends = (each for each in conditions if each["type"] in ("Complete", "Failed"))
    return next((each for each in ends if each["status"] == "True"), None)


def _is_deleted(pod: Mapping[str, Any]) -> bool:
    return bool(pod["metadata"].get("deletionTimestamp"))


def _current_pod(job: Mapping[str, Any], pods: list[Any]) -> Mapping[str, Any] | None:
    """Returns the pod that decides the job's outcome, or None.

    A deleted pod counts only if it has completed the Job. Otherwise the pod was interrupted, even
    if its program answered SIGTERM with exit code 0.
    """
    end = _final_condition(job)
    is_complete = end is not None and end["type"] == "Complete"
    pods = [pod for pod in pods if not _is_deleted(pod)] or (pods if is_complete else [])
    return max(pods, key=lambda pod: pod["metadata"].get("creationTimestamp", ""), default=None)


def _pod_query(job: Mapping[str, Any]) -> Query:
    """Returns the query for the Job's pods. It selects by the Job's uid, because an earlier Job of
    the same name may have left pods.
    """
    labels = job["spec"]["selector"]["matchLabels"]
    return {"labelSelector": ",".join(f"{name}={value}" for name, value in labels.items())}


def _body_or_raise(reply: EngineResponse) -> Any:
    """Returns the body of a successful response, and raises EngineUnavailable otherwise.

    Every error counts as temporary, because even a missing permission may be granted again.
    """
    if not reply.is_ok:
        raise EngineUnavailable(f"Kubernetes answered {reply.status}: {reply.message}")
    return reply.body


class PodState(NamedTuple):
    """The status of a pod. `waits_for` says why the program has not started, and `ended` is None
    until it has ended."""

    name: str
    has_begun: bool = False
    waits_for: str = ""
    is_hopeless: bool = False
    ended: ProgramExit | None = None
    is_disrupted: bool = False  # The pod was preempted, or its node is gone.


def parse_pod_state(pod: Mapping[str, Any], memory: int | str | None) -> PodState:
    """Interprets a pod's status. `memory` is the pod's limit, for error messages."""
    status = pod.get("status", {})
    containers = status.get("containerStatuses") or []
    states: list[Any] = [each["state"] for each in containers if each["name"] == MAIN_CONTAINER]
    state = states[0] if states else {}
    conditions = {each["type"]: each for each in status.get("conditions") or []}
    disruption = conditions.get("DisruptionTarget", {})
    is_disrupted = disruption.get("status") == "True" and status.get("reason") != "Evicted"
    ended = None
    if "terminated" in state or status.get("phase") in ("Succeeded", "Failed"):
        message = str(status.get("message") or disruption.get("message") or "")
        ended = _exit_status(
            state.get("terminated"), str(status.get("reason") or ""), message, memory
        )
    waiting = state.get("waiting") or {}
    return PodState(
        name=pod["metadata"]["name"],
        has_begun="running" in state or "terminated" in state,
        waits_for=_wait(waiting, conditions.get("PodScheduled", {})),
        is_hopeless=_is_permanent_failure(waiting),
        ended=ended,
        is_disrupted=is_disrupted,
    )


def _wait(waiting: Mapping[str, Any], scheduled: Mapping[str, Any]) -> str:
    if scheduled.get("status") == "False":
        return f"The pod cannot be scheduled: {scheduled.get('message') or scheduled.get('reason')}"
    reason = waiting.get("reason", "")
    if reason in CREATING_REASONS:
        return "The pod is being created."
    return f"The pod cannot start: {reason}: {waiting.get('message', '')}".rstrip(": ")


def _is_permanent_failure(waiting: Mapping[str, Any]) -> bool:
    reason, message = waiting.get("reason", ""), str(waiting.get("message", "")).lower()
    is_refused = reason in PULL_FAILURE_REASONS and any(
        each in message for each in PERMANENT_PULL_ERRORS
    )
    return is_refused or reason in PERMANENT_WAIT_REASONS


def _exit_status(
    terminated: Mapping[str, Any] | None, reason: str, message: str, memory: int | str | None
) -> ProgramExit:
    termination = terminated or {}
    code, container_reason = int(termination.get("exitCode", 1)), str(termination.get("reason", ""))
    if container_reason == "OOMKilled":
        return ProgramExit(code, f"The pod needed more memory than {memory or 'its node has'}")
    if reason == "Evicted":
        return ProgramExit(code or 1, f"The pod was evicted: {message}")
    if terminated is None or (code and (reason or message)):
        return ProgramExit(
            code or 1, ": ".join(["The pod failed", *filter(None, (reason, message))])
        )
    if code and container_reason not in ("Error", ""):  # Such as ContainerCannotRun.
        return ProgramExit(
            code, f"The program did not start: {container_reason}: {termination.get('message', '')}"
        )
    return ProgramExit(code)


# -- API client ------------------------------------------------------------------------------------
# A client for the Kubernetes API.

WATCH_SECONDS = 300
WATCH_PAUSE_SECONDS = 1.0  # After a watch that delivered nothing.


class KubernetesApi(HttpApi):
    """The client for one namespace."""

    engine = "Kubernetes"
    temporary_statuses = (
        401,
        500,
        *HttpApi.temporary_statuses,
    )  # 401: the token may just have been rotated.

    def __init__(self, access: Access, namespace: str = "") -> None:
        super().__init__(access.url, access.token, access.tls)
        self._access = access
        self.namespace = namespace or access.namespace
        self.where = f"{access.url}/{self.namespace}"
        self.jobs = f"/apis/batch/v1/namespaces/{self.namespace}/jobs"
        self.pods = f"/api/v1/namespaces/{self.namespace}/pods"

    def connection_options(self) -> dict[str, Any]:
        access = self._access
        plugin_tls = access.token.tls if isinstance(access.token, RenewingToken) else None
        options = {"proxy": access.proxy, "ssl": plugin_tls}
        if access.tls is not None:
            options["server_hostname"] = access.server_name
        return {name: value for name, value in options.items() if value is not None}

    def unauthorized(self) -> None:
        if isinstance(self._access.token, RenewingToken):
            self._access.token.expire()

    async def watch(self, path: str, query: Query) -> AsyncGenerator[Any]:
        """Yields change events. When it ends, the caller has to list the objects again.

        A watch that fails ends after a pause, so the caller falls back to polling."""
        watch_query = {**query, "watch": "1", "timeoutSeconds": WATCH_SECONDS}
        has_delivered = False
        async with self.open("GET", path, query=watch_query) as response:
            if response.status != 200:
                await sleep_for_retry_after(response)
            else:
                async for line in iter_response_lines(response, is_final=False):
                    event = msgspec.json.decode(line)
                    if event["type"] == "ERROR":
                        break
                    if event["type"] != "BOOKMARK":
                        has_delivered = True
                        yield event
        if not has_delivered:
            await asyncio.sleep(WATCH_PAUSE_SECONDS)

    @asynccontextmanager
    async def log(
        self, pod: str, query: Query
    ) -> AsyncIterator[AsyncIterator[bytes] | EngineResponse]:
        """Provides the lines of a pod's log, or the error response."""
        async with self.open("GET", f"{self.pods}/{pod}/log", query=query) as response:
            if response.status == 200:
                yield iter_response_lines(response, is_final="follow" not in query)
            else:
                reply = await read_engine_response(response)
                await sleep_for_retry_after(response)
                yield reply
