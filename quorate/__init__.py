"""Quorate: submit jobs to a cluster and run them, from Python.

>>> app = Scheduler("http://127.0.0.1:8001")
>>> @app.task(queue="mail", timeout=30)
... async def send(message: str, ctx: Context) -> int: ...

Names are loaded at first use, so that a small script does not pay for what it does not touch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .app import Scheduler
    from .application.batches import Batch
    from .attached import Attached, attach
    from .client import Client
    from .context import Context, current
    from .durable.mailbox import Message
    from .durable.sync_context import SyncContext
    from .embedding import Embedded, embedded
    from .errors import (
        AccessDenied,
        BatchRefused,
        BeginAgain,
        ClientClosed,
        Conflict,
        Deadlock,
        FieldNotSaved,
        HistoryAtRisk,
        JobCancelled,
        JobFailed,
        JobSkipped,
        LockLost,
        MailboxClosed,
        MailboxFull,
        MessageRejected,
        NonRetryable,
        NoReply,
        NotCaughtUp,
        NotFound,
        OutcomeUnknown,
        PayloadInvalid,
        PayloadTooLarge,
        QueueFull,
        QuorateError,
        ResultTimeout,
        RetryLater,
        StaleAttempt,
        TaskDefinitionError,
        TooManyWaiting,
        Unavailable,
        ValidationError,
        WorkerRefused,
        WorkflowFailed,
    )
    from .handle import Handle
    from .requests import JobRequest, Retry
    from .resources.messages import ByKey
    from .resources.pieces import Gap, Restart, Stream
    from .secret import Secret
    from .sync import SyncClient, SyncHandle
    from .tasks import Task
    from .views import (
        ClockCorrectionView,
        ClockView,
        EndedJob,
        JobView,
        MemberView,
        Page,
        WorkerView,
    )
    from .wire.schedules import ScheduleView
    from .worker import Worker

__version__ = "0.1.0"

# Where each name is defined; what is missing here is an error.
_HOME = {
    "Scheduler": "app",
    "Attached": "attached",
    "attach": "attached",
    "Batch": "application.batches",
    "Client": "client",
    "Context": "context",
    "current": "context",
    "Embedded": "embedding",
    "embedded": "embedding",
    "Handle": "handle",
    "JobRequest": "requests",
    "Retry": "requests",
    "ByKey": "resources.messages",
    "Message": "durable.mailbox",
    "Gap": "resources.pieces",
    "Restart": "resources.pieces",
    "Stream": "resources.pieces",
    "Secret": "secret",
    "SyncClient": "sync",
    "SyncContext": "durable.sync_context",
    "SyncHandle": "sync",
    "Task": "tasks",
    "ClockCorrectionView": "views",
    "ClockView": "views",
    "EndedJob": "views",
    "JobView": "views",
    "MemberView": "views",
    "Page": "views",
    "ScheduleView": "wire.schedules",
    "WorkerView": "views",
    "Worker": "worker",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module 'quorate' has no attribute {name!r}")
    home = _HOME.get(name, "errors")
    value = getattr(importlib.import_module(f".{home}", __name__), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


__all__ = [
    "AccessDenied",
    "Attached",
    "Batch",
    "BatchRefused",
    "BeginAgain",
    "ByKey",
    "Client",
    "ClientClosed",
    "ClockCorrectionView",
    "ClockView",
    "Conflict",
    "Context",
    "Deadlock",
    "Embedded",
    "EndedJob",
    "FieldNotSaved",
    "Gap",
    "Handle",
    "HistoryAtRisk",
    "JobCancelled",
    "JobFailed",
    "JobRequest",
    "JobSkipped",
    "JobView",
    "LockLost",
    "MailboxClosed",
    "MailboxFull",
    "MemberView",
    "Message",
    "MessageRejected",
    "NoReply",
    "NonRetryable",
    "NotCaughtUp",
    "NotFound",
    "OutcomeUnknown",
    "Page",
    "PayloadInvalid",
    "PayloadTooLarge",
    "QueueFull",
    "QuorateError",
    "Restart",
    "ResultTimeout",
    "Retry",
    "RetryLater",
    "ScheduleView",
    "Scheduler",
    "Secret",
    "StaleAttempt",
    "Stream",
    "SyncClient",
    "SyncContext",
    "SyncHandle",
    "Task",
    "TaskDefinitionError",
    "TooManyWaiting",
    "Unavailable",
    "ValidationError",
    "Worker",
    "WorkerRefused",
    "WorkerView",
    "WorkflowFailed",
    "__version__",
    "attach",
    "current",
    "embedded",
]
