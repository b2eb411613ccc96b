"""Reads function signatures without evaluating their annotations.

From Python 3.14 on, annotations are evaluated on first access. That fails if they name something
that is defined later or imported only for type checkers. Earlier versions kept such annotations as
strings.
"""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

# The annotation attribute that functools copies: `__annotate__` from 3.14 on, else
# `__annotations__`.
ANNOTATION_ATTRIBUTES = tuple(
    {"__annotations__", "__annotate__"}.intersection(functools.WRAPPER_ASSIGNMENTS)
)

if sys.version_info >= (3, 14):
    from annotationlib import Format

    def header_of(function: Callable[..., Any]) -> inspect.Signature:
        """Returns the signature, with annotations that cannot be evaluated yet as forward
        references."""
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
else:
    header_of = inspect.signature
