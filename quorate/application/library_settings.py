"""The settings that libraries keep in context variables, such as the rounding of `decimal`.

A job inherits these from the code that has started its worker, as a direct call would. Other
variables may hold a database session, which jobs must not share.
"""

import copy
import decimal
import sys
from collections.abc import Callable
from contextvars import Context as Variables
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

# The prefixes of the names of variables whose values a library replaces instead of changing them.
IMMUTABLE = ("numpy.", "format_options", "structlog_", "warnings_context")
DECIMAL_FIELDS = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")
# What Django keeps for each thread: the module, its `Local`, and the getter and setter.
DJANGO_SETTINGS = (
    ("django.utils.timezone", "_active", "get_current_timezone", "activate"),
    ("django.utils.translation.trans_real", "_active", "get_language", "activate"),
    ("django.urls.base", "_prefixes", "get_script_prefix", "set_script_prefix"),
    ("django.urls.base", "_urlconfs", "get_urlconf", "set_urlconf"),
)
DJANGO_DEFAULTS = (None, "/")  # `django.setup()` sets this script prefix in most projects.

Activations = list[Callable[[], object]]

# Some settings hold only in the thread that has made them. These calls repeat them in another.
_activations: ContextVar[Activations] = ContextVar("quorate_activations")


def _is_sentry_scope(value: object) -> bool:
    return any(each.__module__ == "sentry_sdk.scope" for each in type(value).__mro__)


def _is_mutable_setting(value: object) -> bool:
    return issubclass(type(value), decimal.Context) or _is_sentry_scope(value)


def _is_default(value: Any) -> bool:
    """Returns whether a job that lacks this value would create an equal one on first use."""
    return type(value) is decimal.Context and all(
        getattr(value, name) == getattr(decimal.DefaultContext, name) for name in DECIMAL_FIELDS
    )


def _thread_settings() -> Activations:
    found: Activations = []
    for name, local, getter, setter in DJANGO_SETTINGS:
        module = sys.modules.get(name)
        is_set = hasattr(getattr(module, local, None), "value")
        if is_set and (value := getattr(module, getter)()) not in DJANGO_DEFAULTS:
            found.append(partial(getattr(module, setter), value))
    numpy: Any = sys.modules.get("numpy")
    if getattr(numpy, "__version__", "").startswith("1."):
        found.append(partial(numpy.seterr, **numpy.geterr()))
    return found


def _activate_here() -> None:
    for activate in _activations.get(()):
        activate()


def with_thread_settings[T](function: Callable[[], T]) -> Callable[[], T]:
    """Prepares a function that another thread will call with the current job's variables."""
    if _activations.get(None) is None:
        return function

    def call() -> T:
        _activate_here()
        return function()

    return call


def inherit_settings(target: Variables) -> None:
    """Copies the caller's settings."""
    if activations := _thread_settings():
        target.run(_activations.set, activations)
        target.run(_activate_here)
    for variable, value in copy_context().items():
        if variable.name.startswith(IMMUTABLE):
            target.run(variable.set, value)
        elif _is_mutable_setting(value) and not _is_default(value):
            target.run(variable.set, _copy_of(value))


def settings_copier(variables: Variables) -> Callable[[], None] | None:
    """Returns a function that gives the current job its own copy of each mutable setting, or None
    if there is no such setting."""
    activations = variables.copy().run(_thread_settings) or variables.get(_activations)
    settings: list[tuple[ContextVar[Any], Any]] = [
        (variable, value) for variable, value in variables.items() if _is_mutable_setting(value)
    ]

    def copy_settings() -> None:
        for variable, value in settings:
            variable.set(_copy_of(value))
        if activations:
            _activations.set(activations)
            _activate_here()

    return copy_settings if settings or activations else None


def _copy_of(setting: Any) -> Any:
    duplicate = copy.copy(setting)
    if isinstance(duplicate, decimal.Context):
        duplicate.clear_flags()
    elif getattr(duplicate, "_propagation_context", None) is not None:
        duplicate.set_new_propagation_context()  # Otherwise all jobs would be one trace in Sentry.
    return duplicate
