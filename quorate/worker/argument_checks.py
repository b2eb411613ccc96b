"""Refuses a job whose arguments do not fit this worker's code, so that another version gets it.

A job with another contract is checked before its function starts. Any other job is only checked
after its payload has failed to decode, so a job that fits costs nothing.
"""

from ..application.arguments.argument_fit import fit_of
from ..application.attempts.exception_reports import is_retry_later, type_name
from ..errors import PayloadInvalid, RetryLater
from .running_attempt import RunningAttempt


class ArgumentsDoNotFit(Exception):
    """The job's function was not called, because it would refuse or drop an argument."""


def fitted_payload(run: RunningAttempt, payload: bytes) -> tuple[bytes, str]:
    """Returns the payload to run the job with, and a warning or "". Raises ArgumentsDoNotFit."""
    check, task = run.definition.fit, run.definition.executor.task
    if check is None or task is None:
        return payload, ""
    if not check.is_changed:
        run.resolved_payload = payload
        return payload, ""
    fit = fit_of(task, payload, check.contract)
    run.resolved_payload = fit.payload
    if fit.problem and check.may_refuse:
        raise ArgumentsDoNotFit(fit.problem)
    if fit.problem and check.is_accepted:
        try:
            task.signature().bind(fit.payload)
        except RetryLater:
            raise PayloadInvalid(fit.problem) from None
    return fit.payload, fit.problem


def refusal_of(run: RunningAttempt, error: BaseException) -> str:
    """Returns why the job does not fit, if that has caused the error and another version may run
    the job. Otherwise returns ""."""
    if isinstance(error, ArgumentsDoNotFit):
        return str(error)
    check, task = run.definition.fit, run.definition.executor.task
    if check is None or task is None or check.is_changed or not check.may_refuse:
        return ""
    if type_name(error) != PayloadInvalid.__name__ and not is_retry_later(error):
        return ""
    payload = run.resolved_payload if run.definition.has_references else run.payload
    if payload is None or task.framework_call is not None:
        return ""
    return fit_of(task, payload, task._contract.text).problem
