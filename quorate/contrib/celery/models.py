"""Implements `@app.task(pydantic=True)`. Arguments that are annotated with a model are validated
into that model, and a returned model is converted to a dict."""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

from ...application.annotations import header_of
from ...application.binding import members_of
from ...clients.foreign import is_pydantic_model

OPTIONS = frozenset({"pydantic", "pydantic_strict", "pydantic_context", "pydantic_dump_kwargs"})


def with_models(function: Callable[..., Any], options: Mapping[str, Any]) -> Callable[..., Any]:
    """Wraps the function so that it receives and may return Pydantic models."""
    signature = header_of(function)
    how = {"strict": options.get("pydantic_strict"), "context": options.get("pydantic_context")}
    dump = {"mode": "json", **(options.get("pydantic_dump_kwargs") or {})}

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs)
        hints = typing.get_type_hints(function)
        for name, value in given.arguments.items():
            model = next(filter(is_pydantic_model, members_of(hints.get(name))), None)
            if model is not None and value is not None and not isinstance(value, model):
                given.arguments[name] = model.model_validate(value, **how)
        result = function(*given.args, **given.kwargs)
        return result.model_dump(**dump) if is_pydantic_model(type(result)) else result

    return call
