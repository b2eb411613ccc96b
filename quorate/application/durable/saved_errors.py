"""Saves the exception with which a step failed for good, and restores it.

The function always gets the restored copy, also in the attempt in which the step failed. Otherwise
an `except` block could take one branch before a restart and another one after it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import msgspec

from ...errors import QuorateError
from ..attempts.exception_reports import MESSAGE_CHARS_MAX, text_of, type_name
from .exception_field_encoding import Restorer, Saver, class_at, place_of
from .unsaved_error_fields import Field, Place, Unsavable, subclass, unsaved_argument

DEPTH_MAX = 5  # of groups and causes
ERRORS_MAX = 100  # of one group, and notes of one error
ALL_ERRORS_MAX = 300  # of all groups and causes together


class StepFailed(QuorateError):
    """A step failed permanently, and the class of its exception cannot be found in this process."""

    code = "step_failed"

    def __init__(self, message: str, error_type: str = "") -> None:
        super().__init__(message)
        self.error_type = error_type


class SavedError(msgspec.Struct, omit_defaults=True):
    """An exception as it is stored. Earlier releases wrote and read the fields up to `cause`."""

    type: str
    message: str
    place: str = ""  # The class, as `module:name`.
    arguments: list[Any] | None = None  # `args`, if they are plain JSON.
    attributes: dict[str, Any] = {}  # The fields that are plain JSON.
    notes: list[str] = []
    errors: list[SavedError] = []  # The members of a group.
    faults: list[dict[str, Any]] = []  # The findings of a pydantic model.
    cause: SavedError | None = None
    step: str = ""  # Only the outermost error has it.
    bases: list[str] = []  # The base classes, for a process that lacks the class itself.
    typed_arguments: list[Any] | None = None  # `args` as a `Saver` writes them.
    typed_attributes: dict[str, Any] = {}
    slots: dict[str, Any] = {}  # Fields outside `__dict__`, as a `Saver` writes them.
    unsaved: dict[str, str] = {}  # The reason for each missing field, or position in `args`.


# -- saving ----------------------------------------------------------------------------------------


def encode_error(error: BaseException, step: str) -> msgspec.Raw:
    """Encodes the error of this step for storage."""
    left = ALL_ERRORS_MAX

    def save(error: BaseException, saver: Saver, depth: int = 1) -> SavedError:
        nonlocal left
        left -= 1
        raised = _saved(error, saver)
        if isinstance(error, BaseExceptionGroup) and depth:
            members = error.exceptions[: max(min(ERRORS_MAX, left), 1)]
            raised.errors = [save(each, saver, depth - 1) for each in members]
        if error.__cause__ is not None and depth and left > 0:
            raised.cause = save(error.__cause__, saver, depth - 1)
        return raised

    raised = save(error, Saver(save), DEPTH_MAX)
    raised.step = _encodable(step)
    return msgspec.Raw(msgspec.json.encode(raised))


def _encodable(text: str) -> str:
    return text[:MESSAGE_CHARS_MAX].encode(errors="backslashreplace").decode()


def _saved(error: BaseException, saver: Saver) -> SavedError:
    kind = type(error)
    message = error.message if isinstance(error, BaseExceptionGroup) else text_of(error)
    raised = SavedError(type_name(error), _encodable(message), place_of(kind))
    raised.bases = [place_of(each) for each in kind.__mro__[1:] if _is_specific(each)]
    raised.notes = [_encodable(str(note)) for note in vars(error).get("__notes__", ())][:ERRORS_MAX]
    saver.bytes_left -= len(msgspec.json.encode(raised))
    if _is_of_pydantic(kind):
        raised.arguments = [error.title]  # type: ignore[attr-defined]
        faults = error.errors()  # type: ignore[attr-defined]
        raised.faults = [_fault(each, saver) for each in faults[: ERRORS_MAX * 10]]
        return raised
    attributes, slots, raised.unsaved = _fields_of(error)
    if not isinstance(error, BaseExceptionGroup):
        _save_arguments(raised, error, saver)
    for name, value in (attributes | slots).items():
        tagged = saver.tagged
        try:
            saved = saver.field(value)
        except Unsavable as why:
            raised.unsaved[name] = str(why)
            continue
        if name in slots:
            raised.slots[name] = saved
        else:
            (raised.attributes if saver.tagged == tagged else raised.typed_attributes)[name] = saved
    return raised


def _is_specific(base: type) -> bool:
    return issubclass(base, Exception) and base is not Exception


def _save_arguments(raised: SavedError, error: BaseException, saver: Saver) -> None:
    tagged, saved = saver.tagged, list[Any]()
    for position, value in enumerate(error.args[:ERRORS_MAX]):
        try:
            saved.append(saver.field(value))
        except Unsavable as why:
            saved.append(raised.message if len(error.args) == 1 else f"<{type(value).__name__}>")
            raised.unsaved[str(position)] = str(why)
    if saver.tagged == tagged:
        raised.arguments = saved
    else:
        raised.typed_arguments = saved


def _fields_of(error: BaseException) -> tuple[dict[str, Any], dict[str, Any], dict[str, str]]:
    """Returns the fields in `__dict__`, the fields outside it, and the reasons for withheld
    fields."""
    attributes = {name: value for name, value in vars(error).items() if not name.startswith("__")}
    slots, withheld = dict[str, Any](), dict[str, str]()
    for base in type(error).__mro__:
        for name, member in vars(base).items():
            if isinstance(member, Field) and name not in attributes:  # A copy is saved again.
                withheld[name] = member.reason
            elif isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                with suppress(AttributeError):
                    if (value := member.__get__(error)) is not None and _is_data(base, name):
                        slots[name] = value
    libraries = {base.__module__.partition(".")[0] for base in type(error).__mro__}
    if libraries & {"psycopg", "psycopg2"}:
        with suppress(Exception):  # `diag` reads from a result that only the driver can hold.
            diag = error.diag  # type: ignore[attr-defined]
            found = {name: getattr(diag, name) for name in dir(diag) if not name.startswith("_")}
            texts = {name: each for name, each in found.items() if isinstance(each, str | None)}
            slots["diag"] = SimpleNamespace(**texts)
    if "sqlalchemy" in libraries and attributes.get("hide_parameters"):
        attributes.pop("params", None)
        withheld["params"] = "the engine has hide_parameters=True"
    return attributes, slots, withheld


def _is_data(base: type, name: str) -> bool:
    """Returns whether this attribute of the exception class `base` is saved as a field. The
    attributes of an exception group are not, nor is `AttributeError.obj`, which may be any
    object."""
    return base is not BaseExceptionGroup and (base, name) != (AttributeError, "obj")


def _fault(fault: Mapping[str, Any], saver: Saver) -> dict[str, Any]:
    """Saves one validation error of pydantic. Earlier releases ignore the key `typed`."""
    saved = {"type": fault["type"], "msg": _encodable(fault["msg"]), "loc": [*fault["loc"]]}
    for name in fault.keys() & {"input", "ctx"}:
        with suppress(Unsavable):
            tagged, value = saver.tagged, saver.field(fault[name])
            (saved if saver.tagged == tagged else saved.setdefault("typed", {}))[name] = value
    return saved


def _is_of_pydantic(kind: type[BaseException]) -> bool:
    """Returns whether this is pydantic's ValidationError, which has no ordinary constructor."""
    return kind.__module__.startswith("pydantic_core") and hasattr(kind, "from_exception_data")


# -- restoring -------------------------------------------------------------------------------------


def restore_error(encoded: msgspec.Raw | bytes) -> BaseException:
    """Restores a saved exception, with its class if that is loaded. Its `__init__` does not run."""
    raised = msgspec.json.decode(encoded, type=SavedError)
    return _made(raised, Place(raised.step, raised.type))


def _made(raised: SavedError, at: Place) -> Exception:
    error = _of_class(raised, _exception_class(raised.place), at)
    if raised.notes:
        error.__notes__ = [*raised.notes]
    if raised.cause is not None:
        error.__cause__ = _made(raised.cause, at.inside("__cause__"))
    return error


_restore = Restorer(lambda saved, at: _made(msgspec.convert(saved, SavedError), at)).restore


def _exception_class(place: str) -> type[Exception] | None:
    found = class_at(place)
    return found if found is not None and issubclass(found, Exception) else None


class _Parts:
    """The restored arguments and fields of one error."""

    def __init__(self, raised: SavedError, at: Place) -> None:
        self._raised, self._at = raised, at
        self.unsaved = dict(raised.unsaved)
        self.attributes = raised.attributes | self._restored(raised.typed_attributes)
        self.slots = self._restored(raised.slots)
        self.arguments = [*(raised.arguments or ())]
        if (typed := raised.typed_arguments) is not None:
            found = self._restored({str(position): each for position, each in enumerate(typed)})
            self.arguments = [found.get(str(n), raised.message) for n in range(len(typed))]
        for position, text in enumerate(self.arguments):
            if reason := self.unsaved.pop(str(position), ""):
                where = at.inside(f"args[{position}]")
                self.arguments[position] = unsaved_argument(text, where, reason)

    def _restored(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        values = {}
        for name, value in saved.items():
            try:
                values[name] = _restore(value, self._at.inside(name.lstrip("_")))
            except Unsavable as why:
                self.unsaved[name] = str(why)
            except Exception as error:
                self.unsaved[name] = f"restoring it raised {type(error).__name__}: {text_of(error)}"
        return values

    def error(self, kind: type[Exception], arguments: Sequence[Any], text: str | None) -> Exception:
        """Returns an instance of `kind`. It uses a subclass if a field is missing or read-only, or
        if `text` has to replace the result of `str`."""
        error, read_only = self._filled(kind, arguments)
        members: dict[str, Any] = {
            name: Field(name, self._at.inside(name), self.unsaved.get(name, ""))
            for name in (*self.unsaved, *read_only)
        }
        if text is not None:
            members["__str__"] = lambda _: text
        if not members:
            return error
        stored = msgspec.json.encode(msgspec.structs.replace(self._raised, step=self._at.step))
        members["__reduce__"] = lambda _: (
            restore_error,
            (stored,),
        )  # Pickle cannot find the subclass.
        try:
            return self._filled(subclass(kind, members), arguments)[0]
        except Exception:  # The class forbids subclasses. `except` must still find the error.
            return error

    def _filled(self, kind: Any, arguments: Sequence[Any]) -> tuple[Exception, list[str]]:
        error, read_only = kind.__new__(kind, *arguments), []
        BaseException.args.__set__(error, tuple(arguments))  # type: ignore[attr-defined]
        vars(error).update(self.attributes)
        for name, value in self.slots.items():
            try:
                BaseException.__setattr__(error, name, value)
            except (AttributeError, TypeError):
                read_only.append(name)
        return error, read_only


def _of_class(raised: SavedError, kind: type[Exception] | None, at: Place) -> Exception:
    """Rebuilds a saved exception as an instance of `kind`, or as a StepFailed if that is
    impossible. It changes the arguments before it gives up the class, because `except` matches by
    class."""
    parts = _Parts(raised, at)
    if raised.errors:
        errors = [_made(each, Place(at.step, each.type)) for each in raised.errors]
        with suppress(Exception):
            if kind is not None and issubclass(kind, ExceptionGroup):
                return _group(kind, raised.message, errors, parts)
        return ExceptionGroup(raised.message, errors)
    if kind is None:
        return _stand_in(raised, parts)
    if _is_of_pydantic(kind):
        with suppress(Exception):
            return _of_pydantic(raised, kind, at)
    has_arguments = raised.arguments is not None or raised.typed_arguments is not None
    arguments = parts.arguments if has_arguments else [raised.message]
    with suppress(Exception):
        error = parts.error(kind, arguments, None)
        if _encodable(text_of(error)) == raised.message:
            return error
    if not raised.step and not at.step:  # Earlier releases did not save all that `str` needs.
        with suppress(Exception):
            error = parts.error(kind, [raised.message], None)
            if text_of(error) == raised.message:
                return error
    for each in (arguments, [raised.message]):
        with suppress(Exception):
            return parts.error(kind, each, raised.message)
    return _stand_in(raised, parts)


def _group(kind: Any, message: str, errors: list[Exception], parts: _Parts) -> Exception:
    with suppress(Exception):
        return parts.error(kind, (message, errors), None)
    group: Exception = BaseExceptionGroup.__new__(
        kind, message, errors
    )  # It has its own `__new__`.
    vars(group).update(parts.attributes)
    return group


def _stand_in(raised: SavedError, parts: _Parts) -> Exception:
    """Returns a StepFailed that also inherits from the base classes of the missing class."""
    kind: type[Exception] = StepFailed
    for base in filter(None, map(_exception_class, raised.bases)):
        if not issubclass(kind, base):
            with suppress(Exception):
                kind = subclass(kind, {}, base)
    text = f"{raised.type}: {raised.message}"
    parts.attributes["error_type"] = raised.type
    with suppress(Exception):
        return parts.error(kind, [text], None if kind is StepFailed else text)
    return StepFailed(text, raised.type)


def _of_pydantic(raised: SavedError, kind: Any, at: Place) -> Exception:
    from pydantic_core import PydanticCustomError

    faults = []
    for saved in raised.faults:
        each = dict(saved)
        with suppress(Exception):
            each |= _restore(saved.get("typed", {}), at)
        fault = PydanticCustomError(each["type"], each["msg"], each.get("ctx"))
        faults.append({"type": fault, "loc": tuple(each["loc"]), "input": each.get("input")})
    error: Exception = kind.from_exception_data(*raised.arguments or ("",), faults)
    return error
