"""Selects the options of a task that the cluster can apply to its jobs as defaults."""

from typing import Any

from ..clients import payloads
from ..clients.job_request_builder import option_fields
from ..wire import decoders
from ..wire.parsing.app_release_label import RELEASE_LABEL
from ..wire.parsing.job_fields import TaskOptions
from .arguments.argument_keys import Argument, payload_paths
lazy from .tasks import Task


def declarable_options(task: Task[Any], *, with_key_limits: bool = True) -> TaskOptions:
    """Returns the options of a task that the nodes can apply. That excludes `release`, and the keys
    that are functions. A cost that is a function becomes 1, so that budgets count every job."""
    options: dict[str, Any] = {
        name: sorted(value) if isinstance(value, set | frozenset) else value
        for name, value in task.options.items()
        if name != "release"
    }
    fixed_keys = {key: each for key, each in options.get("keys", {}).items() if not callable(each)}
    costs = {key: 1 if callable(each) else each for key, each in options.get("costs", {}).items()}
    options["keys"] = fixed_keys or None
    options["costs"] = costs or None
    if options.get("queue") == "default":
        del options["queue"]
    fields = decoders.decode(payloads.encode_payload(option_fields(options)), type=TaskOptions)
    _drop_releases(fields)
    if task.framework_call is None:  # A framework has its own form of payload.
        keys = task.options.get("keys", {}).items()
        paths = {key: payload_paths(task, each) for key, each in keys if isinstance(each, Argument)}
        fields.key_paths = paths or None
    fields.shard_by = task.app._shard_by
    key_limits = sorted(task.app._key_limits.items()) if with_key_limits else []
    fields.limits = [*filter(None, (task._limit, *(limit for _, limit in key_limits)))] or None
    return fields


def manifest_options(task: Task[Any], *, with_key_limits: bool = False) -> TaskOptions:
    """Like `declarable_options`, but also names the keys that the nodes cannot compute."""
    fields = declarable_options(task, with_key_limits=with_key_limits)
    computed: dict[str, list[list[str]]] = {
        key: [] for key, each in task.options.get("keys", {}).items() if callable(each)
    }
    fields.key_paths = computed | (fields.key_paths or {}) or None
    return fields


def _drop_releases(job: Any) -> None:
    """Removes the release requirement from follow-up jobs. A declaration outlives the release that
    made it, and so do its follow-up jobs."""
    for follow_up in filter(None, (job.on_success, job.on_failure)):
        requires = {k: v for k, v in (follow_up.requires or {}).items() if k != RELEASE_LABEL}
        follow_up.requires = requires or None
        _drop_releases(follow_up)
