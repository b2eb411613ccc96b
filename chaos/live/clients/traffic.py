"""Clients that send a mix of requests for jobs, schedules and calendars, and record responses."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from chaos.live.clients.request import Answer, Asker, NotApplied, Unknown
from chaos.live.clients.request_log import NEVER, Act, Ending, Submission, Told, Version, Window

LOOK_S = 0.3
PATIENCE_S = 20.0
BATCH_MAX = 8
LATER_S = 3_600.0  # longer than any test run
UNIQUE_KEYS = 6
ASK_AGAIN = 0.1  # the share of answered requests that are sent again, to a random node
SEEN_AT_ONCE = 200
JOBS = "jobs acknowledged"
ENDED = ("completed", "failed", "cancelled")
YEAR = 2090  # for the days in calendars; no schedule gets that far
RETRIES = {"max_retries": 50, "retry": {"strategy": "fixed", "base_seconds": 0.1}}
# Maps each kind of job to its share of the load and its options.
KINDS: dict[str, tuple[float, dict[str, Any]]] = {
    "work": (0.65, RETRIES),
    "urgent": (0.05, {**RETRIES, "priority": 1}),
    "stumble": (0.1, RETRIES),
    "doomed": (0.05, {"max_retries": 0}),
    "overtime": (0.03, {**RETRIES, "timeout_seconds": 1.0}),
    "linger": (0.12, RETRIES),
}


def epoch_ms() -> int:
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    """Reads the monotonic clock, which clients and workers share."""
    return time.monotonic_ns() // 1_000_000


@dataclass(frozen=True)
class Demand:
    """The request mix. With `outlasts`, some jobs wait for an hour or for a worker that never
    comes, and dead letters are replayed and purged. Without it, every job soon ends for good."""

    kinds: tuple[str, ...] = tuple(KINDS)
    outlasts: bool = True
    every_s: tuple[float, ...] = (1.0, 2.0, LATER_S)  # schedule intervals
    think_s: float = 0.06  # the longest pause between two requests for jobs
    padding: str = ""  # appended to payloads


EVERYTHING = Demand()


class Clients:
    """All clients of one cluster. `life` is the prefix of every name that they generate, and `now`
    supplies the timestamps of the record. The clients pause while `gate` is cleared."""

    def __init__(
        self,
        asker: Asker,
        seed: int | str,
        life: str,
        demand: Demand = EVERYTHING,
        now: Callable[[], int] = epoch_ms,
    ) -> None:
        self._asker = asker
        self._seed = seed
        self._life = life
        self._demand = demand
        self._clock = now
        self.gate = asyncio.Event()
        self.gate.set()
        self.known = 0  # the highest log index in any response
        self._seen: set[tuple[str, str, int]] = set()
        self._dead: list[str] = []
        self.told = Told()
        self.counts: Counter[str] = Counter()

    def submitters(self, count: int, stop: asyncio.Event) -> list[asyncio.Task[None]]:
        """Starts `count` clients that submit jobs, and one that watches jobs end."""
        works = [self._submits(f"{self._life}{n}", stop) for n in range(count)]
        return [asyncio.create_task(work) for work in (*works, self._looks(stop))]

    def keepers(self, stop: asyncio.Event) -> list[asyncio.Task[None]]:
        """Starts the clients that change schedules and calendars."""
        works = [self._keeps_schedules(f"{self._life}s{n}", stop) for n in range(2)]
        works.append(self._keeps_calendars(f"{self._life}c", stop))
        return [asyncio.create_task(work) for work in works]

    # -- what every request has in common --------------------------------------------------------

    def now(self) -> Window:
        """Returns the window of a request that is sent now."""
        return Window(self._clock(), self.known)

    def _came(self, window: Window, answer: Answer) -> Window:
        self.known = max(self.known, answer.index)
        return replace(window, answered=self._clock(), by=answer.index or NEVER)

    async def _once(
        self, rng: Random, method: str, path: str, body: object = None, version: int = 0
    ) -> Answer | None:
        """Retries only while the request was not applied. Returns None for an unknown outcome."""
        while True:
            url = rng.choice(self._asker.urls)
            try:
                return await self._asker.ask(url, method, path, body, version=version)
            except NotApplied:
                await asyncio.sleep(rng.uniform(0.01, 0.05))
            except Unknown:
                self.counts["requests without an answer"] += 1
                return None

    # -- jobs ------------------------------------------------------------------------------------

    async def _submits(self, name: str, stop: asyncio.Event) -> None:
        rng, number = Random(f"{self._seed}/{name}"), 0
        while not stop.is_set():
            await self.gate.wait()
            number += 1
            await self._submit(rng, f"{name}.{number}")
            if self._dead and self._demand.outlasts and rng.random() < 0.1:
                job_id = self._dead.pop(rng.randrange(len(self._dead)))
                kind = rng.choice(("replay", "replay", "purge"))
                await self._act(rng, kind, job_id, f"/v1/dlq/{kind}", {"ids": [job_id]})
            await asyncio.sleep(rng.uniform(0.0, self._demand.think_s))

    async def _submit(self, rng: Random, key: str) -> None:
        """Submits jobs, and sometimes cancels one of them, preferably a long one."""
        count = 1 if rng.random() < 0.6 else rng.randint(2, BATCH_MAX)
        unique_key, delay_s = "", 0.0
        if rng.random() < 0.15:
            count, unique_key = 1, f"{self._life}u{rng.randrange(UNIQUE_KEYS)}"
        body = [self._job(rng, f"{key}/{n}") for n in range(count)]
        if unique_key:
            body[0] |= {"unique_key": unique_key, "unique_ttl_seconds": 0}
        if rng.random() < 0.25:
            soon_s = round(rng.uniform(0.1, 3.0), 2)
            delay_s = rng.choice((LATER_S, soon_s)) if self._demand.outlasts else soon_s
            body = [job | {"delay_seconds": delay_s} for job in body]
        marks = tuple(job["payload"] for job in body)
        sent = body[0] if len(body) == 1 else body
        one = Submission(self.now(), key, marks, (), unique_key, delay_s, sent=sent)
        one = await self.submit(rng, one)
        self.told.submissions.append(one)
        if one.ids and not one.existed:
            long = [i for i, job in zip(one.ids, body, strict=False) if job["name"] == "linger"]
            if rng.random() < (0.5 if long else 0.1):
                await asyncio.sleep(rng.uniform(0.0, 0.5))
                job_id = rng.choice(long or one.ids)
                await self._act(rng, "cancel", job_id, f"/v1/jobs/{job_id}/cancel", {})

    async def submit(self, rng: Random, one: Submission, may_be_gone: bool = False) -> Submission:
        """Retries until a node answers, and sometimes resends after that. Returns the submission
        with its responses. `may_be_gone` allows for jobs whose history was lost in a restore."""
        path = "/v1/jobs/batch" if isinstance(one.sent, list) else "/v1/jobs"
        for again in range(2 if rng.random() < ASK_AGAIN else 1):
            answer = await self._asker.insist(rng, "POST", path, one.sent, one.key, PATIENCE_S)
            if answer is None or answer.code:
                self.counts["submissions given up"] += 1
                if answer is not None:
                    self._asker.unexpected.append(f"{one.key} was refused: {answer}")
                break
            named = answer.body["ids"] if "ids" in answer.body else [answer.body["job_id"]]
            one = replace(one, answers=(*one.answers, tuple(named)))
            if not again:
                if may_be_gone and answer.body.get("status") == "unknown":
                    existed = one.existed  # The key has outlived the job, so only the id is known.
                else:  # Compare payloads, because a repeated request always gets status 201.
                    existed = bool(one.unique_key) and answer.body["payload"] != one.marks[0]
                one = replace(one, window=self._came(one.window, answer), existed=existed)
                self.counts[JOBS] += 0 if existed else len(named)
            self.counts["submissions repeated"] += again
        return one

    def _job(self, rng: Random, mark: str) -> dict[str, Any]:
        kinds = self._demand.kinds
        kind = rng.choices(kinds, [KINDS[each][0] for each in kinds])[0]
        name = "work" if kind == "urgent" else kind
        if self._demand.outlasts and rng.random() < 0.05:
            name = "nobody"  # no worker offers this task
        payload = f"{mark} {kind} {self._demand.padding}".rstrip()
        return {"name": name, "payload": payload, **KINDS[kind][1]}

    async def _act(self, rng: Random, kind: str, job_id: str, path: str, body: object) -> None:
        window = self.now()
        answer = await self._once(rng, "POST", path, body)
        is_done: bool | None = None
        if answer is not None:
            window = self._came(window, answer)
            is_done = not answer.code and answer.body.get("count", 1) > 0
        self.told.acts.append(Act(window, kind, job_id, is_done))
        self.counts[f"{kind}s"] += 1

    async def _looks(self, stop: asyncio.Event) -> None:
        """Polls the job list as a dashboard would, and records how jobs ended."""
        rng = Random(f"{self._seed}/{self._life}looks")
        while not stop.is_set():
            window = self.now()
            answer = await self._once(rng, "GET", f"/v1/jobs?limit={SEEN_AT_ONCE}")
            if answer is not None and not answer.code:
                window = self._came(window, answer)
                for job in answer.body["items"]:
                    self._saw(window, job)
            await asyncio.sleep(rng.uniform(LOOK_S / 2, LOOK_S))

    def _saw(self, window: Window, job: dict[str, Any]) -> None:
        job_id, status, attempt = job["job_id"], job["status"], job["attempt"]
        if status not in ENDED or (job_id, status, attempt) in self._seen:
            return
        self._seen.add((job_id, status, attempt))
        self.told.endings.append(Ending(window, job_id, status, attempt, job["output"]))
        if status == "failed":
            self._dead.append(job_id)

    # -- schedules and calendars, each owned by one client ---------------------------------------

    async def _keeps_schedules(self, name: str, stop: asyncio.Event) -> None:
        rng, number = Random(f"{self._seed}/{name}"), 0
        while not stop.is_set():
            number += 1
            story: list[Version] = []
            self.told.schedules[f"{name}-{number}"] = story
            await self._keep_schedule(rng, f"{name}-{number}", story, stop)

    async def _keep_schedule(
        self, rng: Random, name: str, story: list[Version], stop: asyncio.Event
    ) -> None:
        """Changes a schedule until it is deleted, or until a change has an unknown outcome."""
        path, change = f"/v1/schedules/{name}", 0
        while not stop.is_set() and not (story and story[-1].content is None):
            await self.gate.wait()
            change += 1
            kind = rng.choices(("put", "patch", "pause", "resume", "delete"), (4, 3, 2, 2, 1))[0]
            method, to, body, version = "PUT", path, self._plan(rng, name, change), 0
            if story and kind == "patch":
                method, body, version = "PATCH", {"payload": body["payload"]}, story[-1].version
            elif story and kind in ("pause", "resume"):
                method, to = "POST", f"{path}/{kind}"
                body = {"note": f"change {change}"} if kind == "pause" else {}
            elif story and kind == "delete":
                method, body = "DELETE", {}
            window = self.now()
            answer = await self._once(rng, method, to, body or None, version)
            self._note(story, window, answer, schedule_content)
            await asyncio.sleep(rng.uniform(0.05, 0.8))

    async def change(self, rng: Random, name: str, payload: str, version: int) -> bool:
        """Sets a schedule's payload if `version` matches, and returns whether that succeeded."""
        story, window = self.told.schedules.setdefault(name, []), self.now()
        body = {"payload": payload}
        answer = await self._once(rng, "PATCH", f"/v1/schedules/{name}", body, version)
        self._note(story, window, answer, schedule_content)
        return answer is not None and not answer.code

    def _plan(self, rng: Random, name: str, change: int) -> dict[str, Any]:
        every_s = rng.choice(self._demand.every_s)
        return {
            "name": "work",
            "payload": f"{name} {change}",
            "every_seconds": every_s,
            "overlap": rng.choice(("allow_all", "skip", "buffer_one")),
        }

    async def _keeps_calendars(self, name: str, stop: asyncio.Event) -> None:
        rng, number = Random(f"{self._seed}/{name}"), 0
        while not stop.is_set():
            number += 1
            story: list[Version] = []
            self.told.calendars[f"{name}-{number}"] = story
            while not stop.is_set() and not (story and story[-1].content is None):
                await self.gate.wait()
                days = sorted(rng.sample(range(1, 29), rng.randint(0, 5)))
                body = {"days": [f"{YEAR}-01-{day:02d}" for day in days]}
                ends = bool(story) and rng.random() < 0.15
                window, path = self.now(), f"/v1/calendars/{name}-{number}"
                answer = await self._once(
                    rng, "DELETE" if ends else "PUT", path, None if ends else body
                )
                self._note(story, window, answer, calendar_content)
                await asyncio.sleep(rng.uniform(0.1, 1.0))

    def _note(
        self, story: list[Version], window: Window, answer: Answer | None, content: Any
    ) -> None:
        if answer is None:
            story.append(Version(window, None, is_unknown=True))
        elif answer.code:
            self.counts[f"refused: {answer.code}"] += 1
        elif answer.body is None:
            story.append(Version(self._came(window, answer), None))
        else:
            version = Version(
                self._came(window, answer), content(answer.body), answer.body["version"]
            )
            story.append(version)


def schedule_content(body: dict[str, Any]) -> list[Any]:
    """Extracts the user-defined fields from the API's view of a schedule."""
    return [body[name] for name in ("payload", "every_seconds", "overlap", "paused", "note")]


def calendar_content(body: dict[str, Any]) -> list[Any]:
    return [day["date"] for day in body["days"]]
