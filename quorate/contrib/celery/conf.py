"""`app.conf`: Celery's settings, each of which is applied, ignored or refused.

The settings in `USED` work as in Celery. Settings of the broker, the result backend and Celery's
internals are ignored, and logged once. A setting is refused if ignoring it would change what the
program does.
"""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import cache
from typing import Any, NamedTuple

from .exceptions import ImproperlyConfigured

logger = logging.getLogger("quorate.celery")

USED: dict[str, Any] = {
    "beat_cron_starting_deadline": None,
    "beat_max_loop_interval": None,
    "beat_schedule": {},
    "broker_url": None,  # Determines the order of priorities.
    "enable_utc": True,
    "imports": (),
    "include": (),
    "result_expires": None,
    "result_serializer": "json",
    "task_acks_late": False,
    "task_always_eager": False,
    "task_annotations": None,
    "task_default_priority": None,
    "task_default_queue": "celery",
    "task_default_rate_limit": None,
    "task_eager_propagates": False,
    "task_ignore_result": False,
    "task_queue_max_priority": None,
    "task_queues": None,
    "task_reject_on_worker_lost": None,
    "task_routes": None,
    "task_serializer": "json",
    "task_soft_time_limit": None,
    "task_time_limit": None,
    "task_track_started": False,
    "timezone": None,
    "worker_concurrency": None,
    "worker_max_memory_per_child": None,
    "worker_max_tasks_per_child": None,
    "worker_disable_rate_limits": False,
    "worker_pool": "prefork",
}
# Explanations that are logged with these ignored settings.
INSTEAD = {
    "broker_transport_options": "only its priority_steps apply",
    "result_backend": "results stay in the cluster, for 30 days",
    "result_expires": "nodes keep finished jobs for `history_retention_days`, 30 by default",
    "worker_prefetch_multiplier": (
        "a worker takes only as many tasks as it has free slots; for many short tasks, raise "
        "worker_concurrency above the number of cores"
    ),
    "worker_send_task_events": "the dashboard needs no events",
    "task_send_sent_event": "the dashboard needs no events",
    "task_publish_retry": "clients repeat a submission for 30 s; in a web server for 2 s",
    "worker_log_format": "see `quorate worker --log-format`",
}
OLD = {  # Names from before Celery 4.0 that cannot be derived from the new names.
    "CELERYBEAT_SCHEDULE": "beat_schedule",
    "CELERYD_CONCURRENCY": "worker_concurrency",
    "CELERYD_MAX_TASKS_PER_CHILD": "worker_max_tasks_per_child",
    "CELERYD_POOL": "worker_pool",
    "CELERYD_PREFETCH_MULTIPLIER": "worker_prefetch_multiplier",
    "CELERYD_TASK_SOFT_TIME_LIMIT": "task_soft_time_limit",
    "CELERYD_TASK_TIME_LIMIT": "task_time_limit",
    "CELERY_ACKS_LATE": "task_acks_late",
    "CELERY_ALWAYS_EAGER": "task_always_eager",
    "CELERY_ANNOTATIONS": "task_annotations",
    "CELERY_DEFAULT_QUEUE": "task_default_queue",
    "CELERY_DEFAULT_RATE_LIMIT": "task_default_rate_limit",
    "CELERY_EAGER_PROPAGATES": "task_eager_propagates",
    "CELERY_EAGER_PROPAGATES_EXCEPTIONS": "task_eager_propagates",
    "CELERY_IGNORE_RESULT": "task_ignore_result",
    "CELERY_QUEUES": "task_queues",
    "CELERY_ROUTES": "task_routes",
    "CELERY_TASK_RESULT_EXPIRES": "result_expires",
    "CELERY_TRACK_STARTED": "task_track_started",
}
BEATS = (None, "", "celery.beat:PersistentScheduler", "celery.beat.PersistentScheduler")
ACKS = ("task_acks_on_failure_or_timeout", "task_acks_on_failure", "task_acks_on_timeout")
ACKED = "this is not supported. To run a failed task again, give it autoretry_for=(Exception,)"
NOTHING = object()
POOLS = ("prefork", "processes", "threads", "solo")


def _name_of(key: str, namespace: str) -> str | None:
    """Returns the setting that a key of a settings module stands for, or None."""
    if namespace:
        prefix = namespace if namespace.endswith("_") else f"{namespace}_"
        return key[len(prefix) :].lower() if key.startswith(prefix) else None
    if key in OLD:
        return OLD[key]
    if key.isupper():
        if key.startswith("CELERY_"):
            return key.removeprefix("CELERY_").lower()
        return key.lower() if key.startswith("BROKER_") else None
    return None if key.startswith("_") else key


@cache
def _keys_of(name: str, namespace: str) -> tuple[str, ...]:
    """Returns the keys under which a source may have this setting."""
    if namespace:
        return (f"{namespace.removesuffix('_')}_{name.upper()}",)
    old = (key for key, new in OLD.items() if new == name)
    return name, f"CELERY_{name.upper()}", *old, *([name.upper()] * name.startswith("broker_"))


def _import_source(source: Any) -> Any:
    """Imports a source that is given as `module:name` or `module.name`."""
    if not isinstance(source, str):
        return source
    module_name, colon, name = source.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        parent, _, attribute = module_name.rpartition(".")
        if colon or not parent or error.name != module_name:
            raise
        module, name = importlib.import_module(parent), attribute
    return getattr(module, name) if name else module


# The worker's --time-limit and --soft-time-limit. They are kept apart from `task_time_limit` and
# `task_soft_time_limit`, because those settings travel with each task that the process sends.
TIME_LIMIT_FLAG, SOFT_TIME_LIMIT_FLAG = "flag_time_limit", "flag_soft_time_limit"


class Source(NamedTuple):
    """A module, class or dict with settings. Values are not cached, because tests override Django's
    settings temporarily."""

    held: Any
    namespace: str

    def names(self) -> set[str]:
        keys = self.held if isinstance(self.held, Mapping) else dir(self.held)
        return {name for key in keys if (name := _name_of(key, self.namespace)) is not None}

    def find(self, name: str) -> Any:
        """Returns the value of a setting, or NOTHING."""
        container = self.held
        if type(container) is dict and not container:  # Every `delay` reads a dozen settings.
            return NOTHING
        is_mapping = isinstance(container, Mapping)
        for key in _keys_of(name, self.namespace):
            value = container.get(key, NOTHING) if is_mapping else getattr(container, key, NOTHING)
            if value is not NOTHING:
                return value
        return NOTHING


class Settings(MutableMapping[str, Any]):
    """The settings, readable by attribute or key. The source is loaded when the first setting is
    read, because Django's settings need a complete environment."""

    def __init__(
        self,
        given: Mapping[str, Any],
        on_ready: Callable[[], None],
        before_loading: Callable[[], None] | None = None,
    ) -> None:
        self._values: dict[str, Any] = {}  # Set directly; these override the source.
        self._pending_source: tuple[Any, str] | None = None
        self._source = Source({}, "")
        self._warned: set[str] = set()
        self._on_ready = on_ready
        self._before_loading = before_loading
        self._is_ready = False
        for name, value in given.items():
            self._put(name, value)

    def read_from(self, source: Any, namespace: str) -> None:
        self._pending_source = source, namespace
        self._is_ready = False

    def _load_values(self) -> dict[str, Any]:
        if (before_loading := self._before_loading) is not None:
            self._before_loading = None  # It may read settings, or name their source.
            before_loading()
        if not self._is_ready:
            self._is_ready = True
            if self._pending_source is not None:
                source, namespace = self._pending_source
                self._pending_source = None
                self._source = Source(_import_source(source), namespace)
                for name in self._source.names():
                    _check(name, self._source.find(name))
            self._on_ready()
        return self._values

    def _put(self, name: str, value: Any) -> None:
        _check(name, value)
        self._values[name] = value

    def __getitem__(self, name: str) -> Any:
        values = self._load_values()
        name = OLD.get(name, name)
        if name in values:
            return values[name]
        if (found := self._source.find(name)) is not NOTHING:
            return found
        found = _default(name)
        if isinstance(found, dict):
            values[name] = found  # Programs add entries to this dict.
        return found

    def __setitem__(self, name: str, value: Any) -> None:
        self._put(_name_of(name, "") or name, value)

    def __delitem__(self, name: str) -> None:
        del self._load_values()[name]

    def __iter__(self) -> Iterator[str]:
        values = self._load_values()
        return iter({**USED, **dict.fromkeys(self._source.names()), **values})

    def __len__(self) -> int:
        return len([*self])

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"the Celery configuration has no setting {name}") from None

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            self[name] = value

    def log_unused(self) -> None:
        """Logs the settings that are ignored, each only once."""
        unused = [
            name
            for name, value in self.items()
            if (name not in USED or name in INSTEAD) and name not in self._warned and value
        ]
        self._warned |= {*unused}
        explained = [f"{name} ({INSTEAD[name]})" for name in unused if name in INSTEAD]
        unexplained = sorted(
            name for name in unused if name not in INSTEAD and _is_celery_setting(name)
        )
        if unused_names := sorted(explained) + unexplained:
            logger.info("these Celery settings are ignored: %s", ", ".join(unused_names))


# The prefixes of Celery's settings. Programs may keep their own settings in the same place.
PARTS = (
    *("accept_", "beat_", "broker_", "cache_", "cassandra_", "control_", "couchbase_", "database_"),
    *("elasticsearch_", "event_", "mongodb_", "redis_", "result_", "s3_", "security_", "task_"),
    *("worker_", "gcs_", "azureblockblob_", "arangodb_", "cosmosdbsql_"),
)
# Add-ons name their own settings with these prefixes, and test for them with `hasattr`. So under
# these prefixes, only the names in USED and OTHER_SETTINGS exist by default.
SHARED_PARTS = ("beat_", "task_", "worker_")
OTHER_SETTINGS = frozenset({
    "beat_enable_remote_control", "beat_remote_control_max_tick_age", "beat_schedule_filename",
    "beat_scheduler", "beat_sync_every", "task_acks_on_failure", "task_acks_on_failure_or_timeout",
    "task_acks_on_timeout", "task_allow_error_cb_on_chord_header", "task_compression",
    "task_create_missing_queue_exchange_type", "task_create_missing_queue_type",
    "task_create_missing_queues", "task_default_delivery_mode", "task_default_exchange",
    "task_default_exchange_type", "task_default_queue_type", "task_default_routing_key",
    "task_inherit_parent_priority", "task_protocol", "task_publish_retry",
    "task_publish_retry_policy", "task_remote_tracebacks", "task_repr_maxlevels",
    "task_retry_on_worker_lost", "task_send_sent_event", "task_store_eager_result",
    "task_store_errors_even_if_ignored", "worker_agent", "worker_autoscaler",
    "worker_cancel_long_running_tasks_on_connection_loss", "worker_consumer",
    "worker_deduplicate_successful_tasks", "worker_detect_quorum_queues", "worker_direct",
    "worker_disable_prefetch", "worker_enable_prefetch_count_reduction",
    "worker_enable_remote_control", "worker_enable_soft_shutdown_on_idle", "worker_eta_task_limit",
    "worker_hijack_root_logger", "worker_log_color", "worker_log_datefmt", "worker_log_format",
    "worker_lost_wait", "worker_pool_putlocks", "worker_pool_restarts", "worker_pool_start_method",
    "worker_prefetch_multiplier", "worker_proc_alive_timeout", "worker_redirect_stdouts",
    "worker_redirect_stdouts_level", "worker_send_task_events", "worker_soft_shutdown_timeout",
    "worker_state_db", "worker_task_log_datefmt", "worker_task_log_format", "worker_timer",
    "worker_timer_precision",
})  # fmt: skip


def _is_celery_setting(name: str) -> bool:
    return name.startswith(PARTS)


def _default(name: str) -> Any:
    if name in USED:
        value = USED[name]
        return dict(value) if isinstance(value, dict) else value
    if name in OTHER_SETTINGS or (_is_celery_setting(name) and not name.startswith(SHARED_PARTS)):
        return None
    raise KeyError(name)


def _check(name: str, value: Any) -> None:
    """Raises ImproperlyConfigured for a setting that cannot be honoured."""
    if name in ("task_serializer", "result_serializer") and value not in (None, "json"):
        if value == "pickle":
            raise ImproperlyConfigured(
                f"{name}='pickle' is not supported. Arguments and results are JSON, with "
                "dates, decimals, UUIDs and bytes. Remove the setting, and pass ids "
                "instead of objects"
            )
        if value in ("msgpack", "yaml"):
            logger.info("%s=%r: tasks are sent as JSON, so this setting is ignored", name, value)
    if name in ACKS and value is False:
        raise ImproperlyConfigured(f"the Celery settings have {name}=False: {ACKED}")
    if name == "beat_scheduler" and value not in BEATS:
        raise ImproperlyConfigured(
            f"beat_scheduler={value!r} is not supported, because the cluster runs the "
            "schedules and reads only `beat_schedule`. Import schedules from a database "
            "with `quorate schedules import`, and remove the setting"
        )
    if name == "worker_pool" and value is not None and value not in POOLS:
        raise ImproperlyConfigured(
            f"worker_pool={value!r} is not supported. The pools are {', '.join(POOLS)}. "
            "For many tasks that wait for I/O, use 'threads' with "
            "worker_concurrency=200, or native `async def` tasks"
        )
