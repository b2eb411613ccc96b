"""Encodes a value for a receiver's annotation, and tells the sender if it would arrive changed."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple

from ...errors import PayloadInvalid
from ...wire.compatibility import UNION_RESULTS, Mode
from .. import payloads
from ..strict_mode import warn_once, warn_or_raise
from . import markers
from .comparison import SCALARS, Comparison, Difference, is_plain
from .type_structure import is_record, is_typed_dict, members_of, origin_of, parts_of

_EXACT, _IGNORING_UNSET = Comparison(checks_unset=True), Comparison(checks_unset=False)


class Unusable(NamedTuple):
    """Stands for an annotation that cannot be resolved or decoded. Its values are read as Any."""

    reason: str


class StrictOnly(NamedTuple):
    """Stands for a result type that release 0.2.0 did not decode. Programs may rely on the plain
    JSON that they got, so only a strict application uses `kind`."""

    kind: Any
    reason: str = "it needs a union of dataclasses"

    def resolved(self, mode: Mode) -> Any:
        return self.kind if UNION_RESULTS.applies_to(mode) else self


class Codec:
    """Sends the values of one annotation. Callers skip it for values that pass `is_safe`.

    Args:
        kind: The receiver's annotation.
        is_public: Programs without that annotation read the JSON too, as they do for results. Only
            a strict application then marks unset fields.
    """

    def __init__(self, kind: Any, *, is_public: bool = False) -> None:
        self.annotation = kind
        self.unusable = kind.reason if isinstance(kind, Unusable) else ""
        self._ignored = kind.reason if isinstance(kind, StrictOnly) else ""
        self.kind = Any if self.unusable or self._ignored else kind
        self._is_public = is_public

    @cached_property
    def decode(self) -> payloads.Decoder:
        return payloads.decoder_for(self.kind, "the annotation")

    @cached_property
    def has_choice(self) -> bool:
        """Whether the annotation contains a union of records."""
        return markers.has_choice(self.kind)

    @cached_property
    def has_overlap(self) -> bool:
        """Whether a union, such as `Order | dict`, may read a plain value as another member."""
        return _has_overlap(self.kind)

    @cached_property
    def names_only_json(self) -> bool:
        """Whether the annotation names a JSON type for every leaf. It then asks for each conversion
        that can happen, so a value that it can decode needs no comparison."""
        return _names_only_json(self.kind)

    def is_safe(self, value: Any) -> bool:
        """Returns whether the value needs neither markers nor a comparison."""
        return not self.has_overlap and is_plain(value)

    def __call__(self, text: bytes) -> Any:
        """Decodes JSON, so that a codec can stand in for its decoder."""
        return self.decode(text)

    def difference(
        self, value: Any, text: bytes, comparison: Comparison = _EXACT
    ) -> Difference | None:
        """Returns how the value that is decoded from `text` differs from `value`."""
        try:
            return comparison.difference(value, self.decode(text), self.kind, self.has_overlap)
        except Exception as error:  # Users' validators and `__eq__` methods may raise anything.
            problem = f"cannot be read back ({error})"
            return Difference(problem, "Make it fit its annotation", is_readable=False)

    def preserve(self, value: Any, text: bytes, strict: bool) -> tuple[bytes, Difference | None]:
        """Returns the value's JSON, `text`, with the markers that it needs, and what is lost."""
        lost = self.difference(value, text)
        if lost is not None or self.has_choice:  # The receiver may order a union differently.
            writer = markers.Writer(strict or not self._is_public, strict)
            with suppress(Exception):  # A custom serializer or validator defeats the markers.
                marked = bytes(writer.mark(value, self.kind, text))
                if marked != text:
                    got = self.decode(marked)
                    return marked, _EXACT.difference(value, got, self.kind, self.has_overlap)
        return text, lost

    def checked(
        self, value: Any, text: bytes, what: str, strict: bool, place: Hashable = None
    ) -> bytes:
        """Like `preserve`, but reports the loss. `place` replaces a `what` that contains data."""
        text, lost = self.preserve(value, text, strict)
        if lost is not None:
            self.report(value, text, lost, what, strict=strict, place=place)
        return text

    def report(
        self,
        value: Any,
        text: bytes,
        lost: Difference,
        what: str,
        *,
        strict: bool,
        place: Hashable = None,
    ) -> None:
        """Warns once for each place and kind of loss, or raises PayloadInvalid if `strict`."""
        worse = self.difference(value, text, _IGNORING_UNSET)
        problem, fix, path, _ = worse or lost
        fix = f"That is because {self.unusable}" if self.unusable else fix
        if self._ignored:
            fix = f"Its return annotation is ignored, because {self._ignored}. Change that"
        message = f"{what}{f' at `${path}`' if path else ''} {problem}. {fix}"
        if strict or (worse and not self._ignored):
            warn_or_raise(strict, PayloadInvalid(message), once_per=(place or what, fix))
        else:
            warn_once(f"{message}, or use Scheduler(strict=True)", once_per=(place or what, fix))


def _has_overlap(kind: Any, seen: tuple[Any, ...] = ()) -> bool:
    members = members_of(kind)
    has_plain = any(origin_of(each) in (str, int, float, list, dict) for each in members)
    if has_plain and len(members) > 1 and not payloads.is_natively_decodable(kind):
        return True  # msgspec accepts only unions whose members have different JSON types.
    parts = (part for each in members if not is_record(each) for part in parts_of(each))
    return kind not in seen and any(_has_overlap(part, (*seen, kind)) for part in parts)


def _names_only_json(kind: Any, seen: tuple[Any, ...] = ()) -> bool:
    for member in () if kind in seen else members_of(kind):
        is_container = origin_of(member) in (list, dict) or is_typed_dict(member)
        if is_container and (parts := parts_of(member)):
            if not all(_names_only_json(part, (*seen, kind)) for part in parts):
                return False
        elif not (isinstance(member, type) and member in SCALARS):
            return False
    return True
