"""Reads function signatures without evaluating their annotations.

From Python 3.14 on, annotations are evaluated on first access. That fails if they name something
that is defined later or imported only for type checkers. Earlier versions kept such annotations as
strings.
"""

import inspect
import typing
from annotationlib import Format
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any


def header_of(function: Callable[..., Any]) -> inspect.Signature:
    """Returns the signature, with annotations that cannot be evaluated yet as forward
    references."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def return_type_of(function: Callable[..., Any]) -> Any:
    """Evaluates only the return annotation, which is Any if there is none. Raises NameError,
    AttributeError or TypeError if it cannot be evaluated."""
    try:
        annotations = getattr(function, "__annotations__", {})
    except NameError:  # Python 3.14 evaluates all annotations together.
        annotations = {"return": header_of(function).return_annotation}
    returns = annotations.get("return", Any)
    if isinstance(returns, type):
        return Any if returns is inspect.Signature.empty else returns
    original = inspect.unwrap(function)
    variables = {each.__name__: each for each in getattr(original, "__type_params__", ())}
    holder = SimpleNamespace(__annotations__={"return": returns})
    return typing.get_type_hints(holder, getattr(original, "__globals__", {}), variables)["return"]
