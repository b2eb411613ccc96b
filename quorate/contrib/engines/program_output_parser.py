"""Turns a program's output into the job's log, progress, checkpoints and result.

Once a second, new lines and the log position after them are sent to the cluster together. A later
attempt reads the last lines again without showing them. That restores the end of the output and
any result that the program has already reported.
"""

import asyncio
import json
import re
import zlib
from collections import deque
from collections.abc import Container, Mapping
from typing import Annotated, Any, NamedTuple

import msgspec

from ... import CheckpointTooLarge
from ...application.context import Context
from ...extend import save_external_checkpoint
from ...wire import decoders
from .external_run_tracking import Outcome

TAIL_CHARS = 8 * 1024  # How much of each stream the job's output contains.
AGAIN_CHARS = 2 * TAIL_CHARS  # How much a later attempt reads again.
AGAIN_LINES = 100_000  # Lines that are tracked after a result. Further lines are only counted.
INTERVAL_SECONDS = 1.0
FIRST_SECONDS = 0.05
GAP_NOTICE = "[quorate: the engine has discarded part of the log, so lines may be missing here]"


class Place(msgspec.Struct, omit_defaults=True):
    """The job's checkpoint, which records how far the program's log has been copied.

    Attempt number `by` saved the checkpoint. `shown` lines after the log position `after` have been
    copied to the job's log, the first `before` of them by earlier attempts. `own` is the program's
    own checkpoint.

    The cluster stores an attempt's log when the attempt ends. Until then the log is in the leader's
    memory. If the leader and the worker die together, only the `before` lines remain.
    """

    run: int = 0
    after: str = ""
    shown: int = 0
    before: int = 0
    by: int = 0
    progress: tuple[float | None, str | None] | None = None
    own: Any = None
    missed_at: float = 0.0  # Since when the job has waited for a worker that reaches its engine.

    def save(self, context: Context) -> None:
        save_external_checkpoint(context, msgspec.json.decode(msgspec.json.encode(self)))

    after_rest: str = ""  # The position from its "@" on.
    first: str = ""  # The position of the first line after `after`, to detect log rotation.
    has_result: bool = False  # The program has reported a result.
    deferrals: int = 0  # How often this run has lost its pod or its engine.


class _RereadLine(NamedTuple):
    place: str
    size: int


class Tail:
    """The last lines of a stream."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque()
        self._chars = 0

    def add(self, line: str) -> None:
        line = line[-TAIL_CHARS:]
        self._lines.append(line)
        self._chars += len(line) + 1
        while self._chars > TAIL_CHARS and len(self._lines) > 1:
            self._chars -= len(self._lines.popleft()) + 1

    def text(self) -> str:
        return "".join(f"{line}\n" for line in self._lines)

    def last(self) -> str:
        """Returns the last line that is not blank, for error messages."""
        return next((line.strip()[:300] for line in reversed(self._lines) if line.strip()), "")


def place_of(context: Context) -> Place:
    """Returns the checkpoint of the previous attempt."""
    try:
        return decoders.convert(context.last_checkpoint or {}, Place)
    except msgspec.ValidationError:
        return Place()


class ProgramOutput:
    """The output that one attempt has read."""

    def __init__(
        self,
        context: Context,
        run: int,
        mark: str,
        logged: Container[int],
        *,
        needs_result: bool = False,
    ) -> None:
        """Sets up the parser from the previous attempt's checkpoint.

        `logged` has the numbers of the attempts whose log the cluster has stored. If the previous
        attempt is not among them, its lines are shown again.
        """
        self._needs_result = needs_result
        self._mark = mark
        self._context = context
        previous = place_of(context)
        self._checkpoint = Place(run, own=previous.own)
        if previous.run == run:
            already_shown = previous.shown if previous.by in logged else previous.before
            self._checkpoint = msgspec.structs.replace(
                previous, missed_at=0.0, before=already_shown
            )
        self._checkpoint.by = context.attempt
        self.place = (
            self._checkpoint.after + self._checkpoint.after_rest
        )  # After the last line that was read.
        self._lines_to_hide = (
            self._checkpoint.before
        )  # Coming lines that earlier attempts have already shown.
        self._expected_position = self._checkpoint.first  # Empty once this attempt has read a line.
        self._closing_checksum: int | None = None  # The result's checksum in the closing line.
        self._reread_lines: deque[_RereadLine] = deque()
        self._reread_chars = 0
        self._untracked_lines = 0
        self._parser = MessageParser(mark)
        self._reported: dict[str, Any] = {}  # The result or the failure.
        self._out, self._err = Tail(), Tail()
        self._lines: list[str] = []  # Not yet sent to the cluster.
        self._timer: asyncio.TimerHandle | None = None
        self._next_flush_at = 0.0
        if self._checkpoint.progress is not None:
            context.progress(*self._checkpoint.progress)

    @property
    def own(self) -> Any:
        """The program's own checkpoint, which the next run receives."""
        return self._checkpoint.own

    @property
    def is_closed(self) -> bool:
        """Whether the program's closing line and the result that it refers to have arrived."""
        return self._closing_checksum in self._parser.result_sums

    def count_deferral(self) -> int:
        """Counts a deferral in the checkpoint, and returns how many this run has had."""
        self._checkpoint.deferrals += 1
        self._schedule_flush()
        return self._checkpoint.deferrals

    def reset(self) -> None:
        """Starts from the beginning of the log, because the work has just been created."""
        self._checkpoint = Place(
            self._checkpoint.run,
            own=self._checkpoint.own,
            by=self._checkpoint.by,
            deferrals=self._checkpoint.deferrals,
        )
        self.place, self._lines_to_hide, self._expected_position = "", 0, ""
        self._schedule_flush()

    def _restart(self) -> None:
        """Forgets the output of a program that the engine has interrupted and started again."""
        self._parser, self._reported = MessageParser(self._mark), {}
        self._out, self._err = Tail(), Tail()
        self._closing_checksum = None
        self._checkpoint.has_result = False

    def take(
        self, text: str, place: str, *, is_error: bool = False, is_restart: bool = False
    ) -> None:
        """Processes the next line of the log."""
        if self._expected_position and place != self._expected_position:
            # The lines that earlier attempts have shown will not come again, so hide none.
            self._lines_to_hide = self._checkpoint.before = 0
            self._lines.append(GAP_NOTICE)
        self._expected_position = ""
        shown, message = self._parser.read(text)
        is_hidden = self._lines_to_hide > 0
        self._lines_to_hide -= is_hidden
        self.place = place
        if shown is not None:
            (self._err if is_error else self._out).add(shown)
            if not is_hidden:
                self._lines.append(shown)
        if is_restart:
            self._restart()
        self._handle(message, is_hidden=is_hidden)
        self._track_line(place, len(shown or "") + 1)  # Protocol messages do not count as output.
        if not is_hidden:
            self._schedule_flush()

    def _handle(self, report: Mapping[str, Any], *, is_hidden: bool) -> None:
        for message_type, value in report.items():
            if message_type in ("result", "failure", "outage"):
                self._reported[message_type] = value
                self._checkpoint.has_result |= message_type == "result"
            elif message_type == "closed":
                self._closing_checksum = value
                self._checkpoint.has_result = True
            elif message_type == "progress" and not is_hidden:
                fraction, message = value
                self._checkpoint.progress = fraction, message
                self._context.progress(fraction, message)
            elif message_type == "checkpoint" and not is_hidden:
                self._checkpoint.own = value
            elif message_type == "used":
                self._context.used(*value)
            elif message_type == "public_id_read" and self._context.find_public_id():
                _ = self._context.public_id  # The context reports this read to the cluster.

    def _track_line(self, position: str, size: int) -> None:
        """Moves the resume position past the lines that a later attempt will not need."""
        if self._untracked_lines or len(self._reread_lines) >= AGAIN_LINES:
            self._untracked_lines += 1
            return
        self._reread_lines.append(_RereadLine(position, size))
        self._reread_chars += size
        if self._reported or self._checkpoint.has_result or self._parser.is_unfinished:
            return
        while self._reread_chars > AGAIN_CHARS:
            passed_position, size = self._reread_lines.popleft()
            self._checkpoint.after, at, rest = passed_position.partition("@")
            self._checkpoint.after_rest = at + rest
            self._reread_chars -= size
            self._checkpoint.before -= self._checkpoint.before > 0

    # -- reporting -------------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if self._timer is None:
            loop = asyncio.get_running_loop()
            at = max(self._next_flush_at, loop.time() + FIRST_SECONDS)
            self._timer = loop.call_at(at, self._flush)

    def _flush(self) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()  # All jobs of a worker report at the same time.
        self._next_flush_at = (now // INTERVAL_SECONDS + 1) * INTERVAL_SECONDS
        lines, self._lines = self._lines, []
        if lines:
            self._context.log("\n".join(lines))
        self._checkpoint.shown = (
            len(self._reread_lines) + self._untracked_lines + self._lines_to_hide
        )
        self._checkpoint.first = (
            self._reread_lines[0].place if self._reread_lines else self._expected_position
        )
        try:
            self._checkpoint.save(self._context)
        except CheckpointTooLarge as error:
            self._context.log(f"[quorate: the program's checkpoint was not saved: {error}]")
            self._checkpoint.own = None
            self._checkpoint.save(self._context)
        self._context.hurry_checkpoint()

    def close(self) -> None:
        """Sends the remaining lines."""
        if self._timer is not None:
            self._timer.cancel()
            self._flush()

    # -- the end ---------------------------------------------------------------------------------

    def outcome(self, exit_code: int, reason: str, *, retry: bool, log_error: str = "") -> Outcome:
        """Returns the program's outcome. A reported result or failure counts only if it agrees with
        how the program ended."""
        if not exit_code and not reason:
            if problem := self._why_result_is_unknown(log_error):
                return Outcome(error=f"The program exited with code 0, but {problem}")
            if "result" in self._reported:
                return Outcome(output=self._reported["result"])
            output = {"exit_code": 0, "stdout": self._out.text(), "stderr": self._err.text()}
            return Outcome(output=output)
        if "failure" in self._reported and not reason:
            error_type, message, failure_retry, postpones = self._reported["failure"]
            text = message or error_type or "The program reported a failure."
            is_outage, keeps_backoff = self._reported.get("outage", (False, False))
            return Outcome(
                error=text,
                error_type=error_type,
                retry=failure_retry,
                postpones=postpones,
                is_outage=is_outage,
                keeps_backoff=keeps_backoff,
            )
        text = reason or f"The program ended with exit code {exit_code}"
        if log_error and not reason:
            return Outcome(error=f"{text}, and its log cannot be read: {log_error}", retry=retry)
        last_line = self._err.last() or self._out.last()
        return Outcome(error=f"{text}: {last_line}" if last_line else text, retry=retry)

    def _why_result_is_unknown(self, log_error: str) -> str:
        """Returns why the result is unknown, or an empty string if the log shows reliably what the
        result is or that there is none."""
        if self.is_closed:
            return ""
        if log_error:
            return f"its log cannot be read, so its result is unknown: {log_error}"
        is_missing = "result" not in self._reported and (
            self._checkpoint.has_result or self._needs_result
        )
        if is_missing or self._closing_checksum is not None or self._parser.has_broken_result:
            return (
                "its result is missing from its log or is damaged. The engine may have rotated "
                "the log: print less after reporting the result, or raise the engine's log limit."
            )
        if self._expected_position:
            return "its log cannot be read, so its result is unknown: the engine has discarded it."
        return ""


# -- stdout protocol -------------------------------------------------------------------------------
# The worker's side of the stdout protocol; `quorate.attached` is the program's side.
#
# Input reaches the program in environment variables. Messages come back as marked lines in its log.

PART_BYTES = 96 * 1024  # Linux limits one environment variable to 128 KiB.
INPUT_BYTES_MAX = 1 << 20  # Linux limits the environment and the arguments together to 2 MiB.
BEGUN_MAX = 100  # Incomplete messages that are kept; a process may die in the middle of one.
RESULT_PREFIX = '{"result"'


class ProgramFailure(NamedTuple):
    """The failure of a program.

    `kind` is the exception's type. `retry` is a boolean or a delay in seconds.
    """

    kind: str
    message: str
    retry: bool | float = True
    postpones: bool = False


FORMS: Mapping[str, Any] = {  # The types of messages. Others may be any JSON value.
    "closed": int,
    "progress": tuple[float | None, str | None],
    "used": tuple[str, Annotated[int, msgspec.Meta(ge=0)]],
    "failure": ProgramFailure,
    "outage": tuple[bool, bool],  # `is_outage` and `keeps_backoff` of the failure
}
_LINE = re.compile(r"([0-9a-f-]{3,40})([+.])(.*)", re.DOTALL)


def encode_as_env_vars(name: str, value: Any) -> Mapping[str, str]:
    """Encodes a value as JSON, and splits it over the environment variables `name_0`, `name_1` and
    so on. The JSON is ASCII, because images vary in encoding.
    """
    text = json.dumps(value, separators=(",", ":"))
    starts = range(0, len(text), PART_BYTES)
    return {f"{name}_{n}": text[at : at + PART_BYTES] for n, at in enumerate(starts)}


class MessageParser:
    """Extracts the program's messages from its log lines."""

    def __init__(self, mark: str) -> None:
        self._mark = mark
        self._incomplete: dict[str, list[str]] = {}
        self._is_result_damaged = False
        self.result_sums: set[int] = set()  # The checksums of the results that have arrived.

    @property
    def is_unfinished(self) -> bool:
        """Whether a message of several lines is still incomplete."""
        return bool(self._incomplete)

    @property
    def has_broken_result(self) -> bool:
        """Whether the latest result message is incomplete or could not be parsed."""
        first_parts = (parts[0] for parts in self._incomplete.values())
        return self._is_result_damaged or any(
            each.startswith(RESULT_PREFIX) for each in first_parts
        )

    def read(self, line: str) -> tuple[str | None, Mapping[str, Any]]:
        """Splits a log line into the text to show and the message that the line completes.

        The text is None if there is nothing to show.
        """
        shown, mark, rest = line.partition(self._mark)
        match = _LINE.fullmatch(rest) if mark else None
        if match is None:
            return line, {}
        message_id, terminator, part = match.groups()
        parts = self._incomplete.setdefault(message_id, [])
        parts.append(part)
        if terminator == "+":
            if len(self._incomplete) > BEGUN_MAX:
                del self._incomplete[next(iter(self._incomplete))]
            return shown or None, {}
        del self._incomplete[message_id]
        try:
            message = _parse_message("".join(parts))
        except (ValueError, RecursionError) as error:  # The engine may have lost a line.
            self._is_result_damaged |= parts[0].startswith(RESULT_PREFIX)
            return f"{shown}[quorate: a message from the program is not understood: {error}]", {}
        if "result" in message:
            self.result_sums.add(zlib.crc32("".join(parts).encode(errors="replace")))
            self._is_result_damaged = False
        return shown or None, message


def _parse_message(text: str) -> Mapping[str, Any]:
    """Parses a message from the program, and raises ValueError if it is invalid.

    Lone surrogates are accepted, because file names can contain them.
    """
    message = json.loads(text, parse_constant=_refuse_constant)
    if not isinstance(message, dict):
        raise ValueError(
            "a progress, checkpoint or result message on the program's stdout must be a JSON object"
        )
    return {
        message_type: decoders.convert(value, FORMS[message_type])
        if message_type in FORMS
        else value
        for message_type, value in message.items()
    }


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a valid JSON number")
