"""Reads the annotations of users' code, and writes out their aliases and type variables.

Code that takes an annotation apart calls `expanded` first. Only contracts keep an annotation as it
is written, because their schemas must not change between releases.
"""

import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from types import GenericAlias, NoneType, SimpleNamespace
from typing import Any, TypeVar, TypeVarTuple

# The types for which type variables stand. Only a TypeVarTuple may have more or fewer than one.
Bindings = Mapping[Any, tuple[Any, ...]]
# A class with one of these has fields that msgspec decodes. pydantic applies defaults itself.
_FIELD_LISTS = (
    "__dataclass_fields__",
    "__attrs_attrs__",
    "__struct_fields__",
    "__required_keys__",
    "_fields",
)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Returns the signature, with annotations that cannot be evaluated yet as forward
    references."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def hints_of(function: Callable[..., Any]) -> dict[str, Any]:
    """Like `typing.get_type_hints`, with expanded annotations."""
    return {name: expanded(kind) for name, kind in typing.get_type_hints(function).items()}


def return_type_of(function: Callable[..., Any]) -> Any:
    """Evaluates only the return annotation, which is Any if there is none. Raises NameError,
    AttributeError or TypeError if it cannot be evaluated."""
    returns = get_annotations(function, format=Format.FORWARDREF).get("return", Any)
    if not isinstance(returns, type):
        original = inspect.unwrap(function)
        returns = evaluated(returns, original, getattr(original, "__globals__", {}), extras=False)
    return expanded(returns)


def evaluated(
    kind: Any, owner: Any, names: dict[str, Any] | None = None, *, extras: bool = True
) -> Any:
    """Evaluates the strings and forward references in an annotation of a function, class or alias.
    `names` are the globals, by default those of the owner's module."""
    if names is None:
        names = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    variables = {each.__name__: each for each in getattr(owner, "__type_params__", ())}
    holder = SimpleNamespace(__annotations__={"value": kind})
    return typing.get_type_hints(holder, names, variables, include_extras=extras)["value"]


def expanded(kind: Any) -> Any:
    """Returns the annotation as if it were written out: without aliases, and with the defaults of
    omitted type arguments. A union loses its sentinels, which stand for an omitted value.

    A recursive alias stays, and so do the annotations of a class's fields. `members_of` and
    `fields_of` resolve those, one level at a time.
    """
    if is_alias(kind):
        return kind if is_recursive_alias(kind) else expanded(alias_target(kind))
    kind = with_default_arguments(kind)
    return _with_arguments(kind, map(expanded, without_sentinels(kind)))


def is_sentinel(kind: Any) -> bool:
    return isinstance(kind, sentinel)


def without_sentinels(kind: Any) -> tuple[Any, ...]:
    """Returns the type arguments, or the members of a union that have a JSON form."""
    arguments = _arguments(kind)
    if typing.get_origin(kind) is not typing.Union:
        return arguments
    return tuple(each for each in arguments if not is_sentinel(each)) or arguments


# -- aliases ---------------------------------------------------------------------------------------


def is_alias(kind: Any) -> bool:
    """typing_extensions has a class of its own."""
    return type(_origin(kind)).__name__ == "TypeAliasType"


def alias_target(kind: Any) -> Any:
    """Returns the type for which an alias stands, with the alias's arguments filled in."""
    return substituted(_value_of(_origin(kind)), bindings_of(kind), in_models=True)


def is_recursive_alias(kind: Any) -> bool:
    if not is_alias(kind):
        return False
    reached = [*_aliases_in(_value_of(_origin(kind)))]
    for alias in reached:  # The list grows meanwhile.
        reached.extend({*_aliases_in(_value_of(alias))}.difference(reached))
    return _origin(kind) in reached


def _value_of(alias: Any) -> Any:
    return evaluated(alias.__value__, alias)


def _aliases_in(kind: Any) -> Iterator[Any]:
    if is_alias(kind):
        yield _origin(kind)
    for argument in _arguments(kind):
        yield from _aliases_in(argument)


# -- type variables --------------------------------------------------------------------------------


def bindings_of(kind: Any) -> Bindings:
    """Returns the arguments of a generic class or alias by variable. A variable without an argument
    has its default, or else no entry."""
    variables = _variables(kind)
    arguments = [NoneType if each is None else each for each in _arguments(kind)]
    is_bare = typing.get_origin(kind) is None
    bindings: dict[Any, tuple[Any, ...]] = {}
    for position, variable in enumerate(variables):
        is_variadic = isinstance(variable, TypeVarTuple)
        count = len(arguments) - len(variables[position + 1 :]) if is_variadic else 1
        given = tuple(arguments[: max(count, 0)])
        del arguments[: len(given)]
        default = _default_of(variable)
        # A class fills in its defaults itself, but leaves the variables in them.
        if default is not typing.NoDefault and given in ((), (default,)):
            bindings[variable] = (*_substituted_all([default], bindings),)
        elif given or (is_variadic and not is_bare):
            bindings[variable] = given
    return bindings


def with_default_arguments(kind: Any) -> Any:
    """Returns `Box[Decimal]` for a bare `class Box[T = Decimal]`. Returns the annotation itself if
    no default says more than it does."""
    variables = _variables(kind)
    if all(_default_of(each) in (Any, typing.NoDefault) for each in variables):
        return kind
    if not (is_alias(kind) or any(hasattr(_origin(kind), each) for each in _FIELD_LISTS)):
        return kind
    bindings = bindings_of(kind)
    arguments = tuple(each for name in variables for each in bindings.get(name, _unknown(name)))
    return kind if arguments == _arguments(kind) else _origin(kind)[arguments]


def has_variadic_variable(kind: Any) -> bool:
    """Returns whether the annotation is a class or alias with a TypeVarTuple."""
    return any(isinstance(each, TypeVarTuple) for each in _variables(kind))


def substituted(kind: Any, bindings: Bindings, *, in_models: bool = False) -> Any:
    """Replaces type variables. With `in_models`, that includes those of pydantic's `Page[T]`."""
    if not bindings:
        return kind
    if isinstance(kind, TypeVar):
        return bindings.get(kind, (kind,))[0]
    if in_models and (variables := _model_variables(kind)):
        return kind[tuple(substituted(each, bindings) for each in variables)]
    return _with_arguments(kind, _substituted_all(_arguments(kind), bindings, in_models=in_models))


def _substituted_all(
    kinds: Iterable[Any], bindings: Bindings, *, in_models: bool = False
) -> Iterator[Any]:
    for kind in kinds:
        if typing.get_origin(kind) is typing.Unpack and _arguments(kind)[0] in bindings:
            yield from bindings[_arguments(kind)[0]]
        else:
            yield substituted(kind, bindings, in_models=in_models)


def _default_of(variable: Any) -> Any:
    """Only type checkers may know a default, because Python evaluates it on first use."""
    with suppress(NameError):
        if (default := getattr(variable, "__default__", typing.NoDefault)) is not typing.NoDefault:
            return evaluated(default, variable)
    return typing.NoDefault


def _unknown(variable: Any) -> tuple[Any, ...]:
    return (*GenericAlias(tuple, (Any, ...)),) if isinstance(variable, TypeVarTuple) else (Any,)


def _variables(kind: Any) -> tuple[Any, ...]:
    origin = _origin(kind)
    if not (isinstance(origin, type) or is_alias(kind)):  # Metadata may have any attribute.
        return ()
    variables = origin.__type_params__ if is_alias(kind) else getattr(origin, "__parameters__", ())
    return variables if isinstance(variables, tuple) else ()  # `Union` has a descriptor.


def _model_variables(kind: Any) -> tuple[Any, ...]:
    return tuple(getattr(kind, "__pydantic_generic_metadata__", {}).get("parameters", ()))


# -- type arguments --------------------------------------------------------------------------------


def _origin(kind: Any) -> Any:
    return typing.get_origin(kind) or kind


def _arguments(kind: Any) -> tuple[Any, ...]:
    """Unlike `typing.get_args`, it leaves out the metadata of `Annotated`."""
    return getattr(kind, "__args__", ()) if typing.get_origin(kind) else ()


def _with_arguments(kind: Any, replacements: Iterable[Any]) -> Any:
    """Returns the annotation itself if no argument changes."""
    arguments = tuple(replacements)
    if typing.get_origin(kind) is tuple:
        arguments = _spliced(arguments)
    if [*map(id, arguments)] == [*map(id, _arguments(kind))]:
        return kind
    if typing.get_origin(kind) is typing.Union:
        return typing.Union[arguments]  # noqa: UP007
    if not isinstance(kind, GenericAlias):
        return kind.copy_with(arguments)
    rebuilt = GenericAlias(_origin(kind), arguments)
    return next(iter(rebuilt)) if kind.__unpacked__ else rebuilt


def with_spliced_items(kind: Any) -> Any:
    """Returns the annotation itself, unless it is a tuple that unpacks another one."""
    return _with_arguments(kind, _arguments(kind))


def _spliced(items: tuple[Any, ...]) -> tuple[Any, ...]:
    """Turns the items of `tuple[int, *tuple[str, bool]]` into those of `tuple[int, str, bool]`."""
    spliced: list[Any] = []
    for item in items:
        unpacked = getattr(item, "__typing_unpacked_tuple_args__", None)
        is_kept = unpacked is None or (... in unpacked and len(items) > 1)
        spliced += [item] if is_kept else _spliced(tuple(unpacked or ()))
    return tuple(spliced)
