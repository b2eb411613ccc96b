"""`Client` with blocking methods. Made by tests/quorate/make_sync_types.py."""

import builtins
import os
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from msgspec import UnsetType
from quorate.clients.durations import Duration
from quorate.clients.requests import JobRequest, Priority, SubmitOptions
from quorate.clients.resources.access import AuditEntry
from quorate.clients.resources.calendars import Day, Days
from quorate.clients.resources.events import JobEvent
from quorate.clients.resources.messages import Address, Recipient
from quorate.clients.resources.schedules import ScheduleSpec
from quorate.clients.schedule_options import Moment, Overlap, ScheduleChanges, ScheduleOptions, Trigger
from quorate.clients.sync import SyncHandle
from quorate.clients.transport import Consistency
from quorate.errors import HistoryAtRisk
from quorate.wire.alerts import AlertView, IncidentView
from quorate.wire.base import Page
from quorate.wire.calendars import CalendarSummary, CalendarView
from quorate.wire.channels import ChannelView, DeliveryView
from quorate.wire.checkins import CheckinView, Seconds
from quorate.wire.clock import ClockCorrectionView, ClockView
from quorate.wire.cluster import MemberView
from quorate.wire.durable import Name, SavedStep
from quorate.wire.event_rules import RuleView
from quorate.wire.events import SentEvent
from quorate.wire.forecast import ForecastAnswer
from quorate.wire.hooks import DeduplicateBy, HookView, Secret, Sender
from quorate.wire.jobs import FailedSteps, JobView, LogEntry, TimelineEvent, Why
from quorate.wire.keys import AccessView, KeyView, NewKey, Role
from quorate.wire.limits import LimitView
from quorate.wire.locks import LockView
from quorate.wire.mailboxes import MailboxView, MessageView, SentMessage, StateView
from quorate.wire.many_jobs import ItemResult
from quorate.wire.overload import OverloadView
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.wire.questions import QuestionView
from quorate.wire.queues import PurgedQueue, QueueView
from quorate.wire.report import By, Order, ReportAnswer, ReportRow, Span
from quorate.wire.scaling import PoolView, ReleasedView
from quorate.wire.schedules import Backfill, BackfillProgress, Forecast, ScheduleChange, ScheduleDiff, ScheduleEvent, ScheduleResumed, ScheduleView
from quorate.wire.secrets import SecretView
from quorate.wire.sign_on import SignOn, SignOnView
from quorate.wire.started import EventName, StartedRequest
from quorate.wire.tasks import DeclareAnswer, TaskNameView
from quorate.wire.templates import ActivatedTemplate, ComparedTemplates, FilledAnswer, TemplateContent, TemplateDiff, TemplateHistory, TemplateView
from quorate.wire.tenants import Quotas, TenantView
from quorate.wire.undo import TakeBackAnswer, UndoableView
from quorate.wire.workers import ReleaseView, WorkerView
from quorate.wire.workflows import WhenRequest, WorkflowSummary, WorkflowView
from typing import Any, Literal, Unpack

class SyncAccess:
    """Who may do what. All but `init` and `status` needs a key of role admin."""
    def status(self) -> AccessView:
        """Whether keys are asked for, and what this client's is good for."""
        ...
    def init(self, *, name: str | None=None, grace: Duration | None=None) -> NewKey:
        """Switches access control on, once; the answer has the first key, of role admin."""
        ...
    def close(self) -> AccessView:
        """Ends the grace: from now on nothing is done without a key."""
        ...
    def keys(self) -> Sequence[KeyView]:
        """All keys, oldest first."""
        ...
    def create(self, name: str, role: Role, *, tenant: str | None=None, queues: Sequence[str]=..., payloads: bool | None=None, expires: Duration | None=None) -> NewKey:
        """A key for somebody; `queues`: for these only. `payloads`: whether it sees payloads, outputs and logs; by default as its role does. `tenant`: its names are its own, and it knows nothing of others."""
        ...
    def rotate(self, key_id: str, *, overlap: Duration=86400) -> NewKey:
        """Another secret for the same key; the one before stays good for `overlap`."""
        ...
    def revoke(self, key_id: str) -> None:
        """Nothing is changed with this key any more once this has returned."""
        ...
    def login(self, token: str) -> NewKey:
        """A key that soon ends, for a token (JWT) of an issuer that the cluster knows."""
        ...
    def sign_ons(self) -> Sequence[SignOnView]:
        """Where people and programs may sign on."""
        ...
    def set_sign_on(self, name: str, sign_on: SignOn) -> SignOnView:
        """Lets people and programs sign on with an issuer."""
        ...
    def delete_sign_on(self, name: str) -> None:
        """Nobody signs on there any more; keys that were given stay until they end."""
        ...
    def tenants(self) -> Sequence[TenantView]:
        """Those that have keys or quotas."""
        ...
    def tenant(self, name: str) -> TenantView:
        """Its quotas, and what it uses of them."""
        ...
    def set_quotas(self, tenant: str, quotas: Quotas) -> TenantView:
        """What the tenant may have from now on; what is there already stays."""
        ...
    def encrypt(self, tenant: str, *, enabled: bool=True) -> list[str]:
        """Encrypts what the tenant's jobs are given, return and write from now on. Nodes need a key for it in `encryption_key_file`; asking again goes over to a newer one. Returns the queues that `default` might be thought to have, and that stay plain."""
        ...
    def delete_tenant(self, tenant: str) -> None:
        """Deletes its keys, quotas, secrets and dead letters, and what its payloads can be read with. Its finished jobs leave the histories in the next minutes."""
        ...
    def audit(self, *, page_size: int=500, tenant: str | None=None) -> Iterator[AuditEntry]:
        """Who changed what, newest first; for a key of a tenant, in that. With `tenant`, what its people changed, `default`: people of none."""
        ...

class SyncSchedules:
    def create(self, name: str, schedule: str | None=None, *, every: Duration | None=None, every_seconds: float | None=None, at: Sequence[Moment] | Moment | None=None, any_of: Sequence[Trigger] | None=None, id: str | None=None, payload: Any=..., **options: Unpack[ScheduleOptions]) -> ScheduleView:
        """Creates a schedule for task `name`, of a cron line, an interval, moments, or several of these (`any_of`). Conflict when `id` is taken."""
        ...
    def put(self, schedule_id: str, name: str, schedule: str | None=None, *, every: Duration | None=None, at: Sequence[Moment] | Moment | None=None, any_of: Sequence[Trigger] | None=None, payload: Any=..., if_version: int | None=None, **options: Unpack[ScheduleOptions]) -> ScheduleChange:
        """Creates the schedule or replaces its whole definition; history and pause stay."""
        ...
    def change(self, schedule_id: str, *, if_version: int | None=None, **changes: Unpack[ScheduleChanges]) -> ScheduleChange:
        """Changes only what is named; None takes a field back to its default."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[ScheduleView]:
        """Every schedule."""
        ...
    def iterate(self, *, consistency: Consistency | None=None) -> Iterator[ScheduleView]:
        """Every schedule in order of id, page by page."""
        ...
    def get(self, schedule_id: str, *, consistency: Consistency | None=None) -> ScheduleView:
        """One schedule."""
        ...
    def delete(self, schedule_id: str) -> None:
        """Deletes the schedule; jobs it made stay."""
        ...
    def pause(self, schedule_id: str, note: str | None=None) -> ScheduleView:
        """No more runs until `resume`."""
        ...
    def resume(self, schedule_id: str) -> ScheduleResumed:
        """Goes on with the next run after now; tells what the pause left out."""
        ...
    def trigger(self, schedule_id: str, *, payload: Any=None, queue: str | None=None, priority: Priority | None=None, max_retries: int | None=None, timeout: Duration | None=None, overlap: Overlap | None=None) -> str | None:
        """Runs it now, once, perhaps with other options; the id of the job, None when `overlap` (allow_all by default) makes it wait or leaves it out."""
        ...
    def backfill(self, schedule_id: str, start: Moment, end: Moment, *, overlap: Overlap | None=None, per_minute: int | None=None, note: str | None=None, dry_run: bool=False) -> Backfill:
        """Runs the occurrences from `start` (included) until `end`; a dry run only tells them."""
        ...
    def backfills(self, schedule_id: str, *, consistency: Consistency | None=None) -> Sequence[BackfillProgress]:
        """How far backfills have come."""
        ...
    def stop_backfill(self, schedule_id: str, backfill_id: int) -> None:
        """What has not started yet will not."""
        ...
    def next(self, schedule_id: str, count: int | None=None, *, after: Moment | None=None, omitted: bool=False, consistency: Consistency | None=None) -> Forecast:
        """The next runs, odd ones with their reason; `omitted` adds those that are taken out."""
        ...
    def preview(self, schedule: str | None=None, *, every: Duration | None=None, at: Sequence[Moment] | Moment | None=None, any_of: Sequence[Trigger] | None=None, id: str | None=None, count: int | None=None, after: Moment | None=None, omitted: bool=False, **options: Unpack[ScheduleOptions]) -> Forecast:
        """The runs of a schedule that need not exist. `id` seeds jitter and `H`."""
        ...
    def diff(self, schedule_id: str, count: int | None=None, *, after: Moment | None=None, **changes: Unpack[ScheduleChanges]) -> ScheduleDiff:
        """What `change` with the same arguments would do to the next runs."""
        ...
    def runs(self, schedule_id: str, *, nominal: Moment | None=None, limit: int | None=None, cursor: str | None=None, consistency: Consistency | None=None) -> Page[JobView]:
        """Its jobs, newest first; with `nominal` those of one occurrence."""
        ...
    def timeline(self, schedule_id: str, *, limit: int | None=None, consistency: Consistency | None=None) -> Sequence[ScheduleEvent]:
        """What happened to it, newest first: launches, and everything that was left out and why."""
        ...
    def ensure(self, spec: ScheduleSpec) -> ScheduleView:
        """Makes the stored schedule equal to the declared one (see the module's rule)."""
        ...

class SyncCalendars:
    """Days are dates, texts like "2026-12-25", or a mapping of them to labels. A calendar that a schedule names cannot be deleted: Conflict."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def get(self, name: str, *, consistency: Consistency | None=None) -> CalendarView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[CalendarSummary]:
        """Every calendar, by name."""
        ...
    def create(self, name: str, days: Days=..., *, description: str='') -> CalendarView:
        """A new calendar. Conflict when the name is taken."""
        ...
    def put(self, name: str, days: Days, *, description: str='') -> CalendarView:
        """Creates the calendar or sets all of its days."""
        ...
    def change(self, name: str, *, add: Days=..., remove: Iterable[Day]=..., description: str | None=None) -> CalendarView:
        """Adds and removes days; the schedules that name the calendar are planned anew."""
        ...
    def import_holidays(self, name: str, years: Iterable[int], *, country: str | None=None, subdivision: str | None=None, exchange: str | None=None, replace: bool=False) -> CalendarView:
        """Takes the public holidays of a country or the closing days of an exchange into the calendar, which is made if need be and keeps its other days unless `replace` is set."""
        ...

class SyncEvents:
    def send(self, name: str, payload: Any=..., *, ttl: Duration | None=None) -> SentEvent:
        """Every step that waits for this event returns `payload`, and so does each that begins to wait within `ttl` (a day, at most 90). Durable functions get every event since their job was created. The event takes effect once, also if the request has to be repeated."""
        ...

class SyncLocks:
    """Those that are taken or have several places; there is none that nobody has: NotFound."""
    def get(self, name: str, *, consistency: Consistency | None=None) -> LockView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[LockView]:
        """All of them, by name."""
        ...
    def iterate(self, *, page_size: int=500, consistency: Consistency | None=None) -> Iterator[LockView]:
        """All of them, by name, page by page."""
        ...
    def acquire(self, name: str, owner: str, *, ttl: Duration=30, wait: Duration=0) -> LockView:
        """Takes the lock, waiting for at most `wait`. Conflict when somebody else has it."""
        ...
    def renew(self, name: str, owner: str, *, ttl: Duration=30) -> LockView:
        """A full time to live from now on. Conflict when the owner has lost it."""
        ...
    def release(self, name: str, owner: str) -> None:
        """Gives it to the next in its queue. Conflict when the owner does not have it."""
        ...
    def resize(self, name: str, size: int) -> LockView:
        """So many owners may have it at a time."""
        ...

class SyncSecrets:
    """Workers get them with the jobs that refer to them, and keep them out of what they report. Jobs that refer to a deleted one fail."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[SecretView]:
        """All of them, by name."""
        ...
    def set(self, name: str, value: str, *, tasks: Iterable[str] | None=None) -> SecretView:
        """Stores a secret or replaces its value. Jobs that start afterwards get the new value. `tasks` binds the secret as `bind` does; without `tasks` an existing binding stays."""
        ...
    def bind(self, name: str, tasks: Iterable[str]) -> SecretView:
        """Allows only the tasks with these names to use the secret. ["*"] allows every task."""
        ...

class SyncTemplates:
    def delete(self, name: str, *, if_version: int | None=None) -> None:
        """Deletes it; what was made of it stays."""
        ...
    def get(self, name: str, *, consistency: Consistency | None=None) -> TemplateView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[TemplateView]:
        """All of them, by name."""
        ...
    def set(self, name: str, *, job: Mapping[str, Any] | None=None, schedule: Mapping[str, Any] | None=None, workflow: Mapping[str, Any] | None=None, parameters: Mapping[str, Mapping[str, Any]] | None=None, description: str='', reason: str='', draft: bool=False, if_version: int | None=None) -> TemplateView:
        """Stores what makes a job, schedule or workflow, with `{"$param": "day"}` where a value goes, and uses it from now on; a `draft` only later."""
        ...
    def version(self, name: str, version: int | str) -> TemplateView:
        """One version, by its number or a tag."""
        ...
    def history(self, name: str) -> TemplateHistory:
        """Its versions, and when each was used: the newest first."""
        ...
    def diff(self, name: str, before: int | str | None=None, after: int | str | None=None) -> TemplateDiff:
        """What is different between two versions: the one before the active one, and that."""
        ...
    def plan(self, name: str, content: TemplateContent | Mapping[str, Any]) -> TemplateDiff:
        """What `set` with this content would change; nothing is stored."""
        ...
    def compare(self, digests: Mapping[str, str], *, source: str | None=None) -> ComparedTemplates:
        """Which of them are not stored like this, by the digests of their content. `source`: an application; compared is what that has brought last."""
        ...
    def bring(self, name: str, content: bytes, source: str) -> TemplateView:
        """Stores what an application declares. What it has brought last changes nothing when it comes again, whatever version is used by now."""
        ...
    def rollback(self, name: str, version: int | str | None=None, *, reason: str='', if_version: int | None=None, pending: bool=False, replay_failed: bool=False) -> ActivatedTemplate:
        """`activate`, without a version of the one that was used before: called twice, it goes back by two. Conflict if there is none. It restores parameters and options, never the code of a task."""
        ...
    def activate(self, name: str, version: int | str, *, reason: str='', if_version: int | None=None, pending: bool=False, replay_failed: bool=False) -> ActivatedTemplate:
        """Uses this version from now on, by its number or a tag. `pending`: for what waits, too; `replay_failed`: and for the jobs that have failed since it was replaced. Conflict if somebody has chosen another version before all have followed."""
        ...
    def tag(self, name: str, tag: str, version: int | str) -> TemplateView:
        """Lets a tag stand for a version, which is kept as long as it does."""
        ...
    def untag(self, name: str, tag: str) -> None:
        """Takes a tag away."""
        ...
    def share(self, name: str, *tenants: str) -> TemplateView:
        """These tenants may use it, and no others; `*`: all."""
        ...
    def preview(self, name: str, parameters: Mapping[str, Any] | None=None, *, version: int | str | None=None) -> FilledAnswer:
        """What it makes of these values; nothing is submitted."""
        ...
    def submit(self, name: str, parameters: Mapping[str, Any] | None=None, *, version: int | str | None=None, key: str | None=None, run_at: datetime | None=None, delay: Duration | None=None) -> SyncHandle[Any] | Any:
        """Makes of it what it is for: a job, whose handle is returned, or a workflow, whose run is, or a schedule, which is. `Any`, as the cluster knows which."""
        ...

class SyncAlerts:
    """Rules that the cluster watches by itself. Nobody is told that the incidents of a deleted one are over."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def get(self, name: str, *, consistency: Consistency | None=None) -> AlertView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[AlertView]:
        """All of them, by name."""
        ...
    def set(self, name: str, watch: str, limit: float, *, queue: str | None=None, task: str | None=None, schedule: str | None=None, notify: Sequence[str]=..., window: Duration | None=None, lasting: Duration=0, quiet: Duration=300, note: str='', checkin: str | None=None) -> AlertView:
        """Creates an alert, or sets all of it. `notify` names channels. It fires once the limit is reached for `lasting`, and is over once it is not for `quiet`."""
        ...
    def incidents(self) -> Iterator[IncidentView]:
        """The last ones, newest first."""
        ...

class SyncChannels:
    """Ways to tell people. One that an alert uses cannot be deleted: Conflict."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[ChannelView]:
        """All of them, by name."""
        ...
    def set(self, name: str, kind: str, *, url: str | None=None, secret: str | None=None, sender: str | None=None, receivers: Sequence[str] | None=None) -> ChannelView:
        """Creates a channel, or sets all of it. `kind`: webhook, slack, email or pagerduty. `url` and `secret` may be secret://name."""
        ...
    def test(self, name: str) -> DeliveryView:
        """Sends a message and tells what became of it."""
        ...

class SyncCheckins:
    """What stays away, fails or runs too long is seen here, and told by alerts on `checkins`."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def get(self, name: str, *, consistency: Consistency | None=None) -> CheckinView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[CheckinView]:
        """All of them, by name."""
        ...
    def set(self, name: str, schedule: str | None=..., every_seconds: Seconds | None=..., timezone: str=..., grace_seconds: Seconds=..., longest_seconds: Seconds | None=..., note: str=...) -> CheckinView:
        """Creates it, or sets all of it."""
        ...

class SyncHooks:
    """Each delivery starts its job once, however often it is sent."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def get(self, name: str, *, consistency: Consistency | None=None) -> HookView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[HookView]:
        """All of them, by name."""
        ...
    def set(self, name: str, sender: Sender, secret: Secret, job: StartedRequest, old_secret: Secret | None=..., events: builtins.list[EventName]=..., deduplicate_by: DeduplicateBy=..., headers: bool=...) -> HookView:
        """Creates it, or sets all of it."""
        ...

class SyncRules:
    """Each event starts the jobs of all rules that fit it, once."""
    def delete(self, name: str) -> None:
        """Deletes the one of this name."""
        ...
    def get(self, name: str, *, consistency: Consistency | None=None) -> RuleView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[RuleView]:
        """All of them, by name."""
        ...
    def set(self, name: str, event: EventName, job: StartedRequest, when: builtins.list[WhenRequest]=..., past: bool=...) -> RuleView:
        """Creates it, or sets all of it."""
        ...

class SyncMessages:
    """A job is named by its id, its handle or `ByKey(task, key)`."""
    def send(self, to: Recipient, payload: Any=None, *, topic: str=..., expects_reply: bool=False, idempotency_key: str | None=None) -> SentMessage:
        """Stores a message in the mailbox of a job. The function receives it once and in order."""
        ...
    def submit_or_send(self, job: JobRequest, payload: Any=None, *, topic: str=..., idempotency_key: str | None=None) -> SyncHandle[Any]:
        """`send` to a job that is submitted unless a job has its key. Returns the handle of the job that got the message."""
        ...
    def request(self, to: Recipient, payload: Any=None, *, returns: Any=..., topic: str=..., timeout: Duration | None=None, idempotency_key: str | None=None) -> Any:
        """Sends a message and returns the function's reply. Raises as `send` and `reply` do."""
        ...
    def reply(self, job_id: str, message_id: str, *, returns: Any=..., timeout: Duration | None=None) -> Any:
        """Waits for the reply to a message that was sent with `expects_reply`."""
        ...
    def state(self, of: Address, name: str, returns: Any=..., *, wait: Duration | None=0) -> Any:
        """The latest value that the function has published under this name. It needs no worker. Returns None if there is no value after `wait`, or if the job has ended without one. With `wait=None` there is no time limit."""
        ...
    def published(self, of: Address, name: str, *, wait: Duration | None=0) -> StateView:
        """`state` with the time of publication, which is None if there is no value."""
        ...
    def mailbox(self, of: Address, *, consistency: Consistency | None=None) -> MailboxView:
        """Whether the job takes messages, how many are unread, and all its published state."""
        ...
    def iterate(self, of: Address, *, status: Literal['unread', 'received'] | None=None) -> Iterator[MessageView]:
        """The messages in the mailbox of a job, oldest first."""
        ...
    def undelivered(self) -> Iterator[MessageView]:
        """The messages whose jobs have ended without receiving them, oldest first."""
        ...

class SyncQuestions:
    """The open ones, by age. One ends with its answer, with its time or with its job."""
    def get(self, name: str, *, consistency: Consistency | None=None) -> QuestionView:
        """The one of this name."""
        ...
    def list(self, *, to: str | None=None, job_id: str | None=None, consistency: Consistency | None=None) -> Sequence[QuestionView]:
        """All of them; those that the channel `to` tells of, or of one job."""
        ...
    def iterate(self, *, to: str | None=None, job_id: str | None=None, page_size: int=500, consistency: Consistency | None=None) -> Iterator[QuestionView]:
        """Page by page; those that the channel `to` tells of, or of one job."""
        ...
    def answer(self, question_id: str, value: Any) -> QuestionView:
        """The function gets it at once. ValidationError if it is of another type than expected, Conflict if somebody was first."""
        ...

class SyncReports:
    """What ended, summed up by the cluster."""
    def get(self, by: By='task', *, span: Span='day', order: Order='jobs', limit: int=100) -> Sequence[ReportRow]:
        """First those with most jobs, most `failed` ones, the `slowest`, or those that kept workers `busy` for longest, or those with the highest `cost` or `waste`."""
        ...
    def whole(self, by: By='task', *, span: Span='day', order: Order='jobs', limit: int=100) -> ReportAnswer:
        """The same with `notes` on how to read it."""
        ...
    def csv(self, by: By='task', *, span: Span='day', order: Order='jobs', limit: int=10000) -> str:
        """The same for a spreadsheet. Excel wants a byte-order mark (`utf-8-sig`) in the file."""
        ...

class SyncForecasts:
    """What the cluster expects of the next hours."""
    def get(self, hours: float=12, *, workers: int | None=None, pools: Mapping[str, int] | None=None, without: Sequence[str]=..., limit: int=100) -> ForecastAnswer:
        """With so many `workers` in all or in some `pools`, and `without` a queue, task or schedule (`queue:mail`)."""
        ...

class SyncQueues:
    """A queue is there from its first job on, and empty before; what is said of it stays when it has no jobs."""
    def get(self, name: str, *, consistency: Consistency | None=None) -> QueueView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[QueueView]:
        """All of them, by name."""
        ...
    def iterate(self, *, page_size: int=500, consistency: Consistency | None=None) -> Iterator[QueueView]:
        """All of them, by name, page by page."""
        ...
    def change(self, name: str, *, paused: bool | None=None, note: str | None=None, jobs_max: int | UnsetType | None=..., concurrency: int | UnsetType | None=..., rate: str | UnsetType | None=..., burst: int | UnsetType | None=..., fair_by: str | UnsetType | None=..., weight: int | UnsetType | None=..., aging_seconds: float | UnsetType | None=..., by_deadline: bool | UnsetType=..., sticky_by: str | UnsetType | None=...) -> QueueView:
        """Pauses, resumes or limits a queue; what is left out stays, None takes a limit away."""
        ...
    def pause(self, name: str, *, note: str | None=None) -> QueueView:
        """Starts nothing more of the queue; what runs goes on."""
        ...
    def resume(self, name: str) -> QueueView:
        ...
    def purge(self, name: str) -> int:
        """Cancels all that is pending in the queue; how many jobs that were."""
        ...
    def purged(self, name: str, *, tell: Callable[[int], object]=...) -> PurgedQueue:
        """As `purge`, with the id by which it can be undone. `tell` hears how many jobs are cancelled so far."""
        ...

class SyncUndo:
    """Each command that does something to many answers the id of its undo."""
    def list(self) -> Sequence[UndoableView]:
        """What can be taken back, newest first."""
        ...
    def run(self, undo_id: str, *, dry_run: bool=False, tell: Callable[[int], object]=...) -> TakeBackAnswer:
        """Takes it back. What somebody has touched since stays as it is, and is named. `tell` hears how many jobs are back so far."""
        ...

class SyncLimits:
    """Limits of keys. Those of queues and task names: `client.queues`, `client.task_names`."""
    def list(self, *, consistency: Consistency | None=None) -> Sequence[LimitView]:
        """All of them, by name."""
        ...
    def iterate(self, *, page_size: int=500, consistency: Consistency | None=None) -> Iterator[LimitView]:
        """All of them, by name, page by page."""
        ...
    def get(self, key: str, value: str | None=None, *, consistency: Consistency | None=None) -> LimitView:
        """What is said of each value of a key, or of one."""
        ...
    def set(self, key: str, value: str | None=None, *, concurrency: int | None=None, rate: str | None=None, burst: int | None=None, weight: int | None=None, breaker: int | None=None, probe_seconds: float | None=None) -> LimitView:
        """Limits the jobs of each value of a key, or of one `value`: `concurrency` run at a time, and a `rate` of them starts: "100/s". Where a queue is shared by the key, the value gets `weight` beside 1 of others. `breaker` and `probe_seconds` as for `TaskNames.change`. What was said before is replaced."""
        ...
    def pause(self, key: str, value: str, *, note: str='') -> LimitView:
        """Starts no more jobs with this key; what runs goes on."""
        ...
    def resume(self, key: str, value: str) -> LimitView:
        ...
    def open_breaker(self, key: str, value: str, *, note: str='') -> LimitView:
        """Holds jobs with this key back; one at a time tries, until one succeeds."""
        ...
    def close_breaker(self, key: str, value: str) -> LimitView:
        """Starts jobs with this key again at once."""
        ...
    def delete(self, key: str, value: str | None=None) -> None:
        """Takes a limit away; that of the key then holds for the value, too."""
        ...

class SyncTaskNames:
    """All jobs of one name, whatever their queue. The list has the tasks that are paused, limited or have declared options."""
    def get(self, name: str, *, consistency: Consistency | None=None) -> TaskNameView:
        """The one of this name."""
        ...
    def list(self, *, consistency: Consistency | None=None) -> Sequence[TaskNameView]:
        """All of them, by name."""
        ...
    def change(self, name: str, *, paused: bool | None=None, note: str | None=None, concurrency: int | UnsetType | None=..., rate: str | UnsetType | None=..., burst: int | UnsetType | None=..., breaker: int | UnsetType | None=..., probe_seconds: float | UnsetType | None=...) -> TaskNameView:
        """As `Queues.change`. After as many failures in a row as `breaker` says that mean an outage, jobs are held back, and every `probe_seconds` (30) one tries."""
        ...
    def pause(self, name: str, *, note: str | None=None) -> TaskNameView:
        """Starts no more jobs of this name; what runs goes on."""
        ...
    def resume(self, name: str) -> TaskNameView:
        ...
    def declare(self, tasks: Mapping[str, TaskOptions], *, queues: Sequence[str], release: str | None=None, replace: bool=True) -> DeclareAnswer:
        """Stores the default options of tasks for these queues. Workers call this when they start."""
        ...
    def forget(self, name: str) -> None:
        """Deletes the declared options of a task. The next worker that starts with the task declares them again."""
        ...
    def open_breaker(self, name: str, *, note: str='') -> TaskNameView:
        """Holds jobs of this name back; one at a time tries, until one succeeds."""
        ...
    def close_breaker(self, name: str) -> TaskNameView:
        """Starts jobs of this name again at once."""
        ...

class SyncScaling:
    """As the leader sees it."""
    def get(self, pool: str | None=None, *, target_seconds: float | None=None, worker_slots: int | None=None) -> Sequence[PoolView]:
        """All pools, or one. No job shall wait for longer than the target, which the cluster has a setting for. `worker_slots`: of a worker, for pools that have never had one."""
        ...

class SyncMembers:
    """The nodes of the cluster by their Raft addresses (host:port)."""
    def list(self, *, consistency: Consistency | None=None) -> Sequence[MemberView]:
        """Every member, voting or not."""
        ...
    def add(self, member_id: str, *, learner: bool=False) -> Sequence[MemberView]:
        """Lets a node in, which is (or will be) started with `--join`. Conflict when it is a member already, or while another change is under way."""
        ...
    def remove(self, member_id: str, *, force: bool=False, timeout: Duration=60.0, on_risk: Callable[[HistoryAtRisk], None] | None=None) -> Sequence[MemberView]:
        """Takes a node out for good; NotFound when it is no member."""
        ...
    def wait_voting(self, member_id: str, timeout: Duration=60.0, *, on_silence: Callable[[str], None] | None=None) -> MemberView:
        """Returns once the member votes. NotCaughtUp after `timeout`, or at once if its disk is full. `on_silence` is told once that the member cannot be reached, if that takes long."""
        ...
    def replace(self, old: str, new: str, timeout: Duration=60.0, *, on_risk: Callable[[HistoryAtRisk], None] | None=None, on_silence: Callable[[str], None] | None=None) -> Sequence[MemberView]:
        """Adds `new`, waits until it votes, removes `old` as `remove` does. Interrupted, it may be called again."""
        ...

class SyncBackups:
    """`client.backups`: whole backups, from whichever node can give one."""
    def save(self, path: str | os.PathLike[str], *, history: bool=False, consistency: Consistency | None=None) -> dict[str, Any]:
        """Writes a backup to `path`, checked and durable; returns its manifest."""
        ...
    def put(self, address: str, *, history: bool=False, consistency: Consistency | None=None) -> dict[str, Any]:
        """Sends a backup to an address: with one PUT if it is http(s), as object stores take it by a signed one, else (`s3://bucket/key`) by fsspec."""
        ...
    def save_log(self, path: str | os.PathLike[str], *, since: datetime | None=None) -> None:
        """Writes the log that a node has to `path`, with the snapshots before it: what `quorate bisect` looks through. `since`: from the node that reaches back to then, or furthest, with the past that it keeps, or its backups. Raises as `save`."""
        ...
    def log_bytes(self, since: datetime) -> int:
        """How much `save_log` would write; 0 where a release does not say so beforehand. Raises Unavailable."""
        ...
    def follow_log(self, path: str | os.PathLike[str], after: int) -> AsyncGenerator[int]:
        """Writes the log behind the entry `after` to the new file `path` while it grows, and yields the last index that is there, each second at the latest."""
        ...

class SyncDebugBundles:
    """`client.debug`"""
    def save(self, path: str | os.PathLike[str]) -> dict[str, Any]:
        """Writes a gzipped tar file that only its owner can read; returns its manifest."""
        ...

class SyncClusterClock:
    """The clock of the asked node or the leader, with what is known of the others'."""
    def get(self, *, consistency: Consistency | None=None) -> ClockView:
        """The asked node's clock; with consistency "leader" the leader's."""
        ...
    def accept(self) -> ClockView:
        """Follows the leader's wall clock although it jumped or the others' differ. What became due through the jump starts at once; nothing happens when the clock is not refused."""
        ...
    def correct(self, *, dry_run: bool=False) -> ClockCorrectionView:
        """Sets the cluster's time, which ran ahead, back to the leader's wall clock. Schedules go on from where it went wrong, delays keep what is left. `dry_run` only says what it would do."""
        ...

class SyncOverload:
    """The leader's."""
    def get(self, *, consistency: Consistency | None='leader') -> OverloadView:
        """What it does less of now."""
        ...
    def set(self, stage: int | None) -> OverloadView:
        """Holds until another node leads; None: what is measured decides again."""
        ...

class SyncJobs:
    def get(self, job_id: str, *, wait: float | None=None, consistency: Consistency | None=None) -> JobView:
        """A job; with `wait` (seconds) the answer comes when it is finished or time is up."""
        ...
    def list(self, *, status: str | None=None, queue: str | None=None, name: str | None=None, tag: str | None=None, metadata: Mapping[str, str] | None=None, description: str | None=None, key: str | None=None, limit: int | None=None, cursor: str | None=None, consistency: Consistency | None=None) -> Page[JobView]:
        """One page of jobs, newest first as the server orders them. `description`: words that are in it. `key` with `name`: the job that has it, as long as it is taken."""
        ...
    def iterate(self, **filters: Any) -> Iterator[JobView]:
        """All jobs that `list` would page through."""
        ...
    def cancel(self, job_id: str) -> JobView:
        """Cancels one job. Conflict when it is finished already."""
        ...
    def retry(self, job_id: str, *, from_step: Name | None=None, failed_steps: FailedSteps='refuse', payload: Any=None, **changes: Unpack[SubmitOptions]) -> JobView:
        """Runs a failed job again, optionally changed; Conflict when it is no dead letter. What its function had done before `from_step` is kept: see `steps`. If the function ran further steps after a failed step, `failed_steps` has to say whether to "repeat" or "keep" that step."""
        ...
    def change(self, job_id: str, *, payload: Any=None, **changes: Unpack[SubmitOptions]) -> JobView:
        """Changes a job before it runs; what is left out stays. Conflict once it has started."""
        ...
    def clone(self, job_id: str, *, from_step: Name | None=None, payload: Any=None, **changes: Unpack[SubmitOptions]) -> JobView:
        """A new job like this one, optionally changed. It begins with what the other's function had done before `from_step`."""
        ...
    def why(self, job_id: str) -> Why:
        """What keeps the job from starting, or why it ran when it did."""
        ...
    def timeline(self, job_id: str, *, consistency: Consistency | None=None) -> Sequence[TimelineEvent]:
        """What happened to the job, oldest first."""
        ...
    def steps(self, job_id: str, *, from_step: Name | None=None, consistency: Consistency | None=None) -> Sequence[SavedStep]:
        """What the job's function has behind it, in the order in which it ended, and at last what it waits for. With `from_step` what a retry from there would do again."""
        ...
    def logs(self, job_id: str, *, consistency: Consistency | None=None) -> Sequence[LogEntry]:
        """The kept log of each attempt."""
        ...
    def events(self, job_id: str) -> Iterator[JobEvent]:
        """State, progress and log lines as they come, to the end of the job."""
        ...
    def result(self, job_id: str, *, consistency: Consistency | None=None) -> Any:
        """The answer of /v1/jobs/{id}/result as it is."""
        ...
    def cancel_many(self, ids: Iterable[str] | None=None, **filters: Any) -> Sequence[ItemResult]:
        """Cancels by ids or by filter (status, queue, name, tag, metadata, description)."""
        ...
    def retry_many(self, ids: Iterable[str] | None=None, *, failed_steps: FailedSteps='refuse', **filters: Any) -> Sequence[ItemResult]:
        """Runs failed jobs again, by ids or by filter. For `failed_steps` see `retry`."""
        ...
    def status_many(self, ids: Iterable[str] | None=None, *, consistency: Consistency | None=None, **filters: Any) -> Sequence[ItemResult]:
        """The status of many jobs in one request."""
        ...

class SyncLargeOutputs:
    """Those of one address, as fsspec writes it; "" keeps and reads none. All but `load` blocks. `address`: default QUORATE_LARGE_OUTPUTS."""
    def load(self, output: Any, *, is_needed: bool=False) -> Any:
        """What a job has returned, with large outputs in place of references. Without an address it stays as it is, or, if it `is_needed`, OutputElsewhere says what to set."""
        ...

class SyncWorkflows:
    def submit(self, name: str, steps: Iterable[Mapping[str, Any]], *, key: str | None=None, key_ttl: Duration | None=None, priority: int | str | None=None, keys: Mapping[str, str] | None=None, timeout: Duration | None=None) -> WorkflowView:
        """A workflow of steps as the API takes them. With a `key` that is taken, the one that has it, until `key_ttl` after its end. `priority` and `keys` are those of its jobs, unless a step says otherwise. What has not ended within `timeout` fails."""
        ...
    def get(self, workflow_id: str, *, wait: float | None=None, consistency: Consistency | None=None) -> WorkflowView:
        """A workflow; with `wait` (seconds) the answer comes when it is over or time is up."""
        ...
    def list(self, *, status: str | None=None, name: str | None=None, limit: int | None=None, cursor: str | None=None, consistency: Consistency | None=None) -> Page[WorkflowSummary]:
        """One page of workflows, newest first."""
        ...
    def iterate(self, **filters: Any) -> Iterator[WorkflowSummary]:
        """All workflows that `list` would page through."""
        ...
    def cancel(self, workflow_id: str) -> WorkflowView:
        """Stops its jobs; what has completed is undone. Conflict when it is over."""
        ...
    def pause(self, workflow_id: str) -> WorkflowView:
        """None of its jobs are submitted any more; those that were go on."""
        ...
    def resume(self, workflow_id: str) -> WorkflowView:
        """Lets a paused workflow go on."""
        ...
    def retry(self, workflow_id: str, *, failed_only: bool=True) -> WorkflowView:
        """Runs again what did not complete and what depends on it, or everything."""
        ...

class SyncDeadLetters:
    def list(self, *, queue: str | None=None, name: str | None=None, limit: int | None=None, cursor: str | None=None, consistency: Consistency | None=None) -> Page[JobView]:
        """One page of dead jobs."""
        ...
    def get(self, job_id: str, *, consistency: Consistency | None=None) -> JobView:
        """One dead job."""
        ...
    def replay(self, ids: Iterable[str] | None=None, *, payload: Any=None, failed_steps: FailedSteps='refuse', **changes: Any) -> dict[str, Any]:
        """Runs dead jobs again (all of them without ids), optionally changed. For `failed_steps` see `Jobs.retry`."""
        ...
    def purge(self, ids: Iterable[str] | None=None) -> int:
        """Forgets dead jobs (all of them without ids); how many."""
        ...

class SyncWorkers:
    def list(self, *, consistency: Consistency | None=None) -> Sequence[WorkerView]:
        """All of them, by name."""
        ...
    def get(self, worker_id: str, *, consistency: Consistency | None=None) -> WorkerView:
        """One worker."""
        ...
    def releases(self) -> Sequence[ReleaseView]:
        """How many workers are of each release of the code, and how many jobs wait for it."""
        ...
    def drain(self, worker_id: str) -> Any:
        """Lets the worker finish what it runs and leave."""
        ...
    def release(self, pool: str, count: int | None=None, *, keep: int | None=None) -> Sequence[ReleasedView]:
        """Lets so many workers of a pool finish and leave, those that lose least; who they are. With `keep` all but so many, and those that were leaving before are told again."""
        ...
    def remove(self, worker_id: str) -> None:
        """Deregisters the worker; its jobs go to others."""
        ...

class SyncCalls:
    transport: Any
    access: SyncAccess
    schedules: SyncSchedules
    calendars: SyncCalendars
    events: SyncEvents
    locks: SyncLocks
    secrets: SyncSecrets
    templates: SyncTemplates
    alerts: SyncAlerts
    channels: SyncChannels
    checkins: SyncCheckins
    hooks: SyncHooks
    rules: SyncRules
    messages: SyncMessages
    questions: SyncQuestions
    reports: SyncReports
    forecasts: SyncForecasts
    queues: SyncQueues
    undo: SyncUndo
    limits: SyncLimits
    task_names: SyncTaskNames
    scaling: SyncScaling
    members: SyncMembers
    backups: SyncBackups
    debug: SyncDebugBundles
    clock: SyncClusterClock
    overload: SyncOverload
    jobs: SyncJobs
    large_outputs: SyncLargeOutputs
    workflows: SyncWorkflows
    dlq: SyncDeadLetters
    workers: SyncWorkers
    def submit(self, name: str, payload: Any=..., **options: Unpack[SubmitOptions]) -> SyncHandle[Any]:
        """Submits one job by task name; concurrent calls share requests."""
        ...
    def submit_many(self, requests: Sequence[JobRequest]) -> list[SyncHandle[Any]]:
        """Submits many in one round trip. BatchRefused if some were refused."""
        ...
    def cluster(self, *, consistency: Consistency | None=None) -> dict[str, Any]:
        """Members, leader, term and health, as the asked node sees them unless told otherwise."""
        ...
    def transfer_leadership(self, to: str | None=None) -> dict[str, Any]:
        """Hands leadership to `to`, or to the most advanced follower."""
        ...
    def upgrade(self, to: int | None=None, *, dry_run: bool=False) -> dict[str, Any]:
        """Raises the feature level, for good: to `to`, or as far as any node's release knows. Conflict, with every reason, unless all nodes are connected and know it."""
        ...
    def stats(self, *, consistency: Consistency | None=None) -> dict[str, Any]:
        """Counts by status and queue."""
        ...
