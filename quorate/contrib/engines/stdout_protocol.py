"""The worker's side of the stdout protocol; `quorate.attached` is the program's side.

Input reaches the program in environment variables. Messages come back as marked lines in its log.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

PART_BYTES = 96 * 1024  # Linux limits one environment variable to 128 KiB.
INPUT_BYTES_MAX = 1 << 20  # Linux limits the environment and the arguments together to 2 MiB.
BEGUN_MAX = 100  # Incomplete messages that are kept; a process may die in the middle of one.
RESULT_PREFIX = '{"result"'


class Failure(NamedTuple):
    """`kind` is the exception's type. `retry` is a boolean or a delay in seconds."""

    kind: str
    message: str
    retry: bool | float = True
    postpones: bool = False


FORMS: Mapping[str, Any] = {  # The types of messages. Others may be any JSON value.
    "closed": int,
    "progress": tuple[float | None, str | None],
    "used": tuple[str, Annotated[int, msgspec.Meta(ge=0)]],
    "failure": Failure,
}
_LINE = re.compile(r"([0-9a-f-]{3,40})([+.])(.*)", re.DOTALL)


def variables_of(name: str, value: Any) -> Mapping[str, str]:
    """Splits a value over numbered variables, as ASCII JSON because images vary in encoding."""
    text = json.dumps(value, separators=(",", ":"))
    starts = range(0, len(text), PART_BYTES)
    return {f"{name}_{n}": text[at : at + PART_BYTES] for n, at in enumerate(starts)}


class MessageParser:
    """Extracts the program's messages from its log lines."""

    def __init__(self, mark: str) -> None:
        self._mark = mark
        self._begun: dict[str, list[str]] = {}
        self._is_result_damaged = False
        self.result_sums: set[int] = set()  # The checksums of the results that have arrived.

    @property
    def is_unfinished(self) -> bool:
        """Whether a message of several lines is still incomplete."""
        return bool(self._begun)

    @property
    def has_broken_result(self) -> bool:
        """Whether the latest result message is incomplete or could not be parsed."""
        begun = (parts[0] for parts in self._begun.values())
        return self._is_result_damaged or any(each.startswith(RESULT_PREFIX) for each in begun)

    def read(self, line: str) -> tuple[str | None, Mapping[str, Any]]:
        """Returns the text to show (None if there is none) and the message that the line ends."""
        shown, mark, rest = line.partition(self._mark)
        match = _LINE.fullmatch(rest) if mark else None
        if match is None:
            return line, {}
        number, end, part = match.groups()
        parts = self._begun.setdefault(number, [])
        parts.append(part)
        if end == "+":
            if len(self._begun) > BEGUN_MAX:
                del self._begun[next(iter(self._begun))]
            return shown or None, {}
        del self._begun[number]
        try:
            message = _understood("".join(parts))
        except (ValueError, RecursionError) as error:  # The engine may have lost a line.
            self._is_result_damaged |= parts[0].startswith(RESULT_PREFIX)
            return f"{shown}[quorate: a message from the program is not understood: {error}]", {}
        if "result" in message:
            self.result_sums.add(zlib.crc32("".join(parts).encode(errors="replace")))
            self._is_result_damaged = False
        return shown or None, message


def _understood(text: str) -> Mapping[str, Any]:
    """Raises ValueError. Lone surrogates are accepted, because file names can contain them."""
    message = json.loads(text, parse_constant=_refuse_constant)
    if not isinstance(message, dict):
        raise ValueError(
            "a progress, checkpoint or result message on the program's stdout must be a JSON object"
        )
    return {
        what: msgspec.convert(value, FORMS[what]) if what in FORMS else value
        for what, value in message.items()
    }


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a valid JSON number")
