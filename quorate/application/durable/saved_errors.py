"""Saves the exception with which a step failed for good, and restores it.

The function always gets the restored copy, also in the attempt in which the step failed. Otherwise
an `except` block could take one branch before a restart and another one after it.

The copy has the same class, message, notes and `__cause__`. A copy that lacks a field is an
instance of a subclass. If the worker cannot find the class, the function gets a `StepFailed` that
also inherits from the original's base classes. Classes that a library generates, as boto3 does, are
matched by name.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import msgspec

from ...errors import QuorateError
from ...wire import decoders
from ...wire.durable_values import SavedError
from ..attempts.exception_reports import MESSAGE_CHARS_MAX, exception_message, type_name
from .exception_field_encoding import FieldDecoder, FieldEncoder, lookup_class, place_of
from .generated_error_classes import inherit_generated
from .unsaved_error_fields import Place, Unsavable, UnsavedField, make_subclass, unsaved_argument

DEPTH_MAX = 5  # of groups and causes
ERRORS_MAX = 100  # of one group, and notes of one error
ALL_ERRORS_MAX = 300  # of all groups and causes together


class StepFailed(QuorateError):
    """A step failed permanently, and the class of its exception cannot be found in this process.

    Attributes:
        error_type: The name of the original exception's class.
    """

    code = "step_failed"

    def __init__(self, message: str, error_type: str = "") -> None:
        super().__init__(message)
        self.error_type = error_type


# -- saving ----------------------------------------------------------------------------------------


def encode_error(error: BaseException, step: str, *, is_outage: bool = False) -> msgspec.Raw:
    """Encodes the error of this step for storage."""
    errors_left = ALL_ERRORS_MAX

    def save(error: BaseException, saver: FieldEncoder, depth: int = 1) -> SavedError:
        nonlocal errors_left
        errors_left -= 1
        saved_error = _to_saved_error(error, saver)
        if isinstance(error, BaseExceptionGroup) and depth:
            members = error.exceptions[: max(min(ERRORS_MAX, errors_left), 1)]
            saved_error.errors = [save(each, saver, depth - 1) for each in members]
        if error.__cause__ is not None and depth and errors_left > 0:
            saved_error.cause = save(error.__cause__, saver, depth - 1)
        return saved_error

    saved_error = save(error, FieldEncoder(save), DEPTH_MAX)
    saved_error.step = _encodable(step)
    saved_error.is_outage = is_outage
    return msgspec.Raw(msgspec.json.encode(saved_error))


def _encodable(text: str) -> str:
    return text[:MESSAGE_CHARS_MAX].encode(errors="backslashreplace").decode()


def _to_saved_error(error: BaseException, saver: FieldEncoder) -> SavedError:
    kind = type(error)
    message = error.message if isinstance(error, BaseExceptionGroup) else exception_message(error)
    saved_error = SavedError(type_name(error), _encodable(message), place_of(kind))
    saved_error.bases = [place_of(each) for each in kind.__mro__[1:] if _is_specific(each)]
    saved_error.notes = [_encodable(str(note)) for note in vars(error).get("__notes__", ())][
        :ERRORS_MAX
    ]
    saver.bytes_left -= len(msgspec.json.encode(saved_error))
    if _is_pydantic_error(kind):
        saved_error.arguments = [error.title]  # type: ignore[attr-defined]
        faults = error.errors()  # type: ignore[attr-defined]
        saved_error.faults = [
            _save_validation_error(each, saver) for each in faults[: ERRORS_MAX * 10]
        ]
        return saved_error
    attributes, slots, saved_error.unsaved = _fields_of(error)
    if not isinstance(error, BaseExceptionGroup):
        _save_arguments(saved_error, error, saver)
    for name, value in (attributes | slots).items():
        tags_before = saver.tagged
        try:
            saved = saver.field(value)
        except Unsavable as unsavable:
            saved_error.unsaved[name] = str(unsavable)
            continue
        if name in slots:
            saved_error.slots[name] = saved
        else:
            (
                saved_error.attributes
                if saver.tagged == tags_before
                else saved_error.typed_attributes
            )[name] = saved
    return saved_error


def _is_specific(base: type) -> bool:
    return issubclass(base, Exception) and base is not Exception


def _save_arguments(saved_error: SavedError, error: BaseException, saver: FieldEncoder) -> None:
    tags_before, saved = saver.tagged, list[Any]()
    for position, value in enumerate(error.args[:ERRORS_MAX]):
        try:
            saved.append(saver.field(value))
        except Unsavable as unsavable:
            saved.append(
                saved_error.message if len(error.args) == 1 else f"<{type(value).__name__}>"
            )
            saved_error.unsaved[str(position)] = str(unsavable)
    if saver.tagged == tags_before:
        saved_error.arguments = saved
    else:
        saved_error.typed_arguments = saved


def _fields_of(error: BaseException) -> tuple[dict[str, Any], dict[str, Any], dict[str, str]]:
    """Returns the fields in `__dict__`, the fields outside it, and the reasons for withheld
    fields."""
    attributes = {name: value for name, value in vars(error).items() if not name.startswith("__")}
    slots, withheld = dict[str, Any](), dict[str, str]()
    for base in type(error).__mro__:
        for name, member in vars(base).items():
            if (
                isinstance(member, UnsavedField) and name not in attributes
            ):  # A copy is saved again.
                withheld[name] = member.reason
            elif isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                with suppress(AttributeError):
                    if (value := member.__get__(error)) is not None and _is_data(base, name):
                        slots[name] = value
    libraries = {base.__module__.partition(".")[0] for base in type(error).__mro__}
    if libraries & {"psycopg", "psycopg2"}:
        with suppress(Exception):  # `diag` reads from a result that only the driver can hold.
            diag = error.diag  # type: ignore[attr-defined]
            diag_fields = {
                name: getattr(diag, name) for name in dir(diag) if not name.startswith("_")
            }
            texts = {
                name: each for name, each in diag_fields.items() if isinstance(each, str | None)
            }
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


def _save_validation_error(fault: Mapping[str, Any], saver: FieldEncoder) -> dict[str, Any]:
    """Saves one validation error of pydantic. Earlier releases ignore the key `typed`."""
    saved = {"type": fault["type"], "msg": _encodable(fault["msg"]), "loc": [*fault["loc"]]}
    for name in fault.keys() & {"input", "ctx"}:
        with suppress(Unsavable):
            tags_before, value = saver.tagged, saver.field(fault[name])
            (saved if saver.tagged == tags_before else saved.setdefault("typed", {}))[name] = value
    return saved


def _is_pydantic_error(kind: type[BaseException]) -> bool:
    """Returns whether this is pydantic's ValidationError, which has no ordinary constructor."""
    return kind.__module__.startswith("pydantic_core") and hasattr(kind, "from_exception_data")


# -- restoring -------------------------------------------------------------------------------------


def restore_error(encoded: msgspec.Raw | bytes) -> BaseException:
    """Restores a saved exception, with its class if that is loaded. Its `__init__` does not run."""
    saved_error = decoders.decode(encoded, type=SavedError)
    return _from_saved_error(saved_error, Place(saved_error.step, saved_error.type))


def _from_saved_error(saved_error: SavedError, at: Place) -> Exception:
    error = _rebuild_as(saved_error, _exception_class(saved_error.place), at)
    if saved_error.notes:
        error.__notes__ = [*saved_error.notes]
    if saved_error.cause is not None:
        error.__cause__ = _from_saved_error(saved_error.cause, at.inside("__cause__"))
    return error


_restore = FieldDecoder(
    lambda saved, at: _from_saved_error(decoders.convert(saved, SavedError), at)
).restore


def _exception_class(class_path: str) -> type[Exception] | None:
    found = lookup_class(class_path)
    return found if found is not None and issubclass(found, Exception) else None


class _RestoredFields:
    """The restored arguments and fields of one error."""

    def __init__(self, saved_error: SavedError, at: Place) -> None:
        self._saved_error, self._at = saved_error, at
        self.unsaved = dict(saved_error.unsaved)
        self.attributes = saved_error.attributes | self._restored(saved_error.typed_attributes)
        self.slots = self._restored(saved_error.slots)
        self.arguments = [*(saved_error.arguments or ())]
        if (typed := saved_error.typed_arguments) is not None:
            restored = self._restored({str(position): each for position, each in enumerate(typed)})
            self.arguments = [restored.get(str(n), saved_error.message) for n in range(len(typed))]
        for position, text in enumerate(self.arguments):
            if reason := self.unsaved.pop(str(position), ""):
                where = at.inside(f"args[{position}]")
                self.arguments[position] = unsaved_argument(text, where, reason)

    def _restored(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        values = {}
        for name, value in saved.items():
            try:
                values[name] = _restore(value, self._at.inside(name.lstrip("_")))
            except Unsavable as unsavable:
                self.unsaved[name] = str(unsavable)
            except Exception as error:
                self.unsaved[name] = (
                    f"restoring it raised {type(error).__name__}: {exception_message(error)}"
                )
        return values

    def error(self, kind: type[Exception], arguments: Sequence[Any], text: str | None) -> Exception:
        """Returns an instance of `kind`. It uses a subclass if a field is missing or read-only, or
        if `text` has to replace the result of `str`."""
        error, read_only = self._instantiate(kind, arguments)
        members: dict[str, Any] = {
            name: UnsavedField(name, self._at.inside(name), self.unsaved.get(name, ""))
            for name in (*self.unsaved, *read_only)
        }
        if text is not None:
            members["__str__"] = lambda _: text
        if not members:
            return error
        stored = msgspec.json.encode(msgspec.structs.replace(self._saved_error, step=self._at.step))
        members["__reduce__"] = lambda _: (
            restore_error,
            (stored,),
        )  # Pickle cannot find the subclass.
        try:
            return self._instantiate(make_subclass(kind, members), arguments)[0]
        except Exception:  # The class forbids subclasses. `except` must still find the error.
            return error

    def _instantiate(self, kind: Any, arguments: Sequence[Any]) -> tuple[Exception, list[str]]:
        error, read_only = kind.__new__(kind, *arguments), []
        BaseException.args.__set__(error, tuple(arguments))  # type: ignore[attr-defined]
        vars(error).update(self.attributes)
        for name, value in self.slots.items():
            try:
                BaseException.__setattr__(error, name, value)
            except AttributeError, TypeError:
                read_only.append(name)
        return error, read_only


def _rebuild_as(saved_error: SavedError, kind: type[Exception] | None, at: Place) -> Exception:
    """Rebuilds a saved exception as an instance of `kind`, or as a StepFailed if that is
    impossible. It changes the arguments before it gives up the class, because `except` matches by
    class."""
    parts = _RestoredFields(saved_error, at)
    if saved_error.errors:
        errors = [
            _from_saved_error(candidate_arguments, Place(at.step, candidate_arguments.type))
            for candidate_arguments in saved_error.errors
        ]
        with suppress(Exception):
            if kind is not None and issubclass(kind, ExceptionGroup):
                return _rebuild_group(kind, saved_error.message, errors, parts)
        return ExceptionGroup(saved_error.message, errors)
    if kind is None:
        return _stand_in(saved_error, parts)
    if _is_pydantic_error(kind):
        with suppress(Exception):
            return _rebuild_pydantic_error(saved_error, kind, at)
    has_arguments = saved_error.arguments is not None or saved_error.typed_arguments is not None
    arguments = parts.arguments if has_arguments else [saved_error.message]
    with suppress(Exception):
        error = parts.error(kind, arguments, None)
        if _encodable(exception_message(error)) == saved_error.message:
            return error
    if not saved_error.step and not at.step:  # Earlier releases did not save all that `str` needs.
        with suppress(Exception):
            error = parts.error(kind, [saved_error.message], None)
            if exception_message(error) == saved_error.message:
                return error
    for candidate_arguments in (arguments, [saved_error.message]):
        with suppress(Exception):
            return parts.error(kind, candidate_arguments, saved_error.message)
    return _stand_in(saved_error, parts)


def _rebuild_group(
    kind: Any, message: str, errors: list[Exception], parts: _RestoredFields
) -> Exception:
    with suppress(Exception):
        return parts.error(kind, (message, errors), None)
    group: Exception = BaseExceptionGroup.__new__(
        kind, message, errors
    )  # It has its own `__new__`.
    vars(group).update(parts.attributes)
    return group


def _stand_in(saved_error: SavedError, parts: _RestoredFields) -> Exception:
    """Returns a StepFailed that also inherits from the base classes of the missing class."""
    kind: type[Exception] = StepFailed
    for base in filter(None, map(_exception_class, saved_error.bases)):
        if not issubclass(kind, base):
            with suppress(Exception):
                kind = make_subclass(kind, {}, base)
                if "<locals>" not in saved_error.place:
                    inherit_generated(kind, saved_error.place, base)
    text = f"{saved_error.type}: {saved_error.message}"
    parts.attributes["error_type"] = saved_error.type
    with suppress(Exception):
        return parts.error(kind, [text], None if kind is StepFailed else text)
    return StepFailed(text, saved_error.type)


def _rebuild_pydantic_error(saved_error: SavedError, kind: Any, at: Place) -> Exception:
    from pydantic_core import PydanticCustomError

    faults = []
    for saved in saved_error.faults:
        fields = dict(saved)
        with suppress(Exception):
            fields |= _restore(saved.get("typed", {}), at)
        fault = PydanticCustomError(fields["type"], fields["msg"], fields.get("ctx"))
        faults.append({"type": fault, "loc": tuple(fields["loc"]), "input": fields.get("input")})
    error: Exception = kind.from_exception_data(*saved_error.arguments or ("",), faults)
    return error
