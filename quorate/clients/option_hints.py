"""Suggests the right spelling of an unknown option, such as one from Celery, RQ, Huey, Dramatiq or
arq."""

from collections.abc import Iterable
from difflib import get_close_matches

_NAMES_BY_ADVICE = {
    "write max_retries=": "retries",
    "write max_retries=, which does not count the first attempt": "max_tries max_attempts",
    "write retry=Retry(...)": (
        "retry_delay default_retry_delay retry_backoff retry_backoff_max retry_jitter retry_policy "
        "min_backoff max_backoff backoff"
    ),
    "every exception is retried, except for those in non_retryable= of @app.task": (
        "autoretry_for dont_autoretry_for retry_when throws"
    ),
    "write timeout=, in seconds or as '30s'": "job_timeout time_limit soft_time_limit",
    "write queue=": "queue_name routing_key",
    "write name=": "actor_name task_name",
    "write priority=": "at_front",
    "write metadata=": "meta",
    "pass key= to submit, with key_ttl=0 to free it when the job ends": "job_id task_id unique",
    "pass delay= to submit": "countdown defer_by",
    "pass run_at= to submit": "eta defer_until",
    "write queue_timeout=, or pass expires_at= to submit": "ttl expires max_age",
    "add a parameter `ctx: Context` to the function": "bind context",
    "results are kept as long as the cluster's retention says": (
        "result_ttl failure_ttl keep_result store_results ignore_result"
    ),
    "pass the function's arguments directly to submit, or in payload=": "args kwargs",
}
_ADVICE = {name: text for text, names in _NAMES_BY_ADVICE.items() for name in names.split()}


def option_hint(name: str, known: Iterable[str]) -> str:
    """Returns the end of the message about this unknown option, or ""."""
    if advice := _ADVICE.get(name.lstrip("_")):
        return f": {advice}"
    similar = get_close_matches(name, [*known], n=1, cutoff=0.8)
    return f": did you mean {similar[0]}=?" if similar else ""
