"""Decides whether a task's result arrives unchanged, and which types it needs for that.

A result has its types beside it. A tuple arrives as a list, and a `defaultdict`, `Counter` or
`OrderedDict` as a dict. If another job gets the result, nothing else may change. Otherwise a part
that has neither an annotation nor a standard type arrives as its JSON.
"""

from typing import Any

from ..clients.values.codec import Codec, Delivery, types_of
from ..errors import PayloadInvalid
from ..wire.parsing.value_types import OUTPUT_TYPES_MAX
lazy from .context import GetContext


def checked_result(
    codec: Codec, value: Any, text: bytes, what: str, get_context: GetContext
) -> bytes:
    """Returns the JSON to store, and leaves the types in the context. Raises PayloadInvalid."""
    marked, lost = codec.preserve(value, text)
    if lost is None:
        return marked
    context = get_context()
    if context._feeds_job:
        delivery = Delivery(marked, lost)
        if context._feeds_with_types or types_of(value, with_tuples=False) is None:
            delivery = codec.deliver_with_types(value, text, takes_dicts=True)
        marked = delivery.text
        if delivery.lost is not None:
            codec.report(value, marked, delivery.lost, what)
    types = codec.types_of_result(value, marked, lost, what, with_types=context._keeps_types)
    if types is not None and len(types) > OUTPUT_TYPES_MAX:
        raise PayloadInvalid(
            f"{what} has too many parts of different types. Name their types in the return "
            "annotation"
        )
    context._output_types = (types or b"").decode()
    return marked
