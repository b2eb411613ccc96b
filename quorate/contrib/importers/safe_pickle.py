"""Reads a pickle as plain data. Loading a pickle would execute code; this module never does.

Each call in the pickle becomes a `UnbuiltObject`, which records the callable's name, arguments and
state.
"""

import pickletools
from typing import Any

BYTES_MAX = 16 << 20


class GlobalName:
    """A class or function, by its name only."""

    def __init__(self, name: str) -> None:
        self.name = name


class UnbuiltObject:
    """The object that calling `kind` with `args` would create. `state` is its pickled state."""

    def __init__(self, kind: Any, args: tuple[Any, ...]) -> None:
        self.kind = kind.name if isinstance(kind, GlobalName) else ""
        self.maker = kind
        self.args = args
        self.state: Any = None

    def fields(self) -> dict[str, Any]:
        """Returns the state as attributes; classes with slots keep it as a pair."""
        parts = self.state if isinstance(self.state, tuple) else (self.state,)
        return {str(k): v for part in parts if isinstance(part, dict) for k, v in part.items()}


class _Mark:
    pass


_CONSTANTS = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_VALUES = frozenset([
    *("INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "LONG4", "FLOAT", "BINFLOAT"),
    *("STRING", "BINSTRING", "SHORT_BINSTRING", "UNICODE", "BINUNICODE", "SHORT_BINUNICODE"),
    *("BINUNICODE8", "BINBYTES", "SHORT_BINBYTES", "BINBYTES8"),
])  # fmt: skip
_EMPTY = {"EMPTY_TUPLE": tuple, "EMPTY_LIST": list, "EMPTY_DICT": dict, "EMPTY_SET": set}
_TUPLES = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}


def read(raw: bytes) -> Any:
    """Returns the content of a pickle as plain data, without executing it.

    Raises ValueError if the pickle is too large or incomplete, or has opcodes that no scheduler
    writes.
    """
    if len(raw) > BYTES_MAX:
        raise ValueError(
            f"the scheduler's pickled data has more than {BYTES_MAX >> 20} MiB, which is the "
            "limit for an import"
        )
    try:
        return _Reader().value(raw)
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise ValueError(
            f"the data cannot be read as pickled schedules of APScheduler: {error!r}"
        ) from None


class _Reader:
    def __init__(self) -> None:
        self._stack: list[Any] = []
        self._memo: dict[int, Any] = {}

    def value(self, raw: bytes) -> Any:
        for opcode, argument, _ in pickletools.genops(raw):
            name = opcode.name
            if name == "STOP":
                return self._stack.pop()
            if name in _CONSTANTS:
                self._stack.append(_CONSTANTS[name])
            elif name in _VALUES:
                self._stack.append(argument)
            elif name in _EMPTY:
                self._stack.append(_EMPTY[name]())
            elif name in _TUPLES:
                self._stack.append(tuple(self._pop_last(_TUPLES[name])))
            elif name not in ("PROTO", "FRAME"):
                getattr(self, f"_{name.lower()}")(argument)
        raise ValueError("the scheduler's pickled data is truncated")

    def _pop_last(self, count: int) -> list[Any]:
        items = self._stack[-count:]
        del self._stack[-count:]
        return items

    def _pop_to_mark(self) -> list[Any]:
        at = max(at for at, each in enumerate(self._stack) if isinstance(each, _Mark))
        items = self._stack[at + 1 :]
        del self._stack[at:]
        return items

    def _mark(self, _: Any) -> None:
        self._stack.append(_Mark())

    def _pop(self, _: Any) -> None:
        self._stack.pop()

    def _memoize(self, _: Any) -> None:
        self._memo[len(self._memo)] = self._stack[-1]

    def _put(self, index: int) -> None:
        self._memo[index] = self._stack[-1]

    def _get(self, index: int) -> None:
        self._stack.append(self._memo[index])

    _binput = _long_binput = _put
    _binget = _long_binget = _get

    def _tuple(self, _: Any) -> None:
        self._stack.append(tuple(self._pop_to_mark()))

    def _list(self, _: Any) -> None:
        self._stack.append(self._pop_to_mark())

    def _frozenset(self, _: Any) -> None:
        self._stack.append(frozenset(self._pop_to_mark()))

    def _dict(self, _: Any) -> None:
        items = self._pop_to_mark()
        self._stack.append(dict(zip(items[::2], items[1::2], strict=True)))

    def _append(self, _: Any) -> None:
        value = self._stack.pop()
        self._stack[-1].append(value)

    def _appends(self, _: Any) -> None:
        items = self._pop_to_mark()
        self._stack[-1].extend(items)

    def _additems(self, _: Any) -> None:
        items = self._pop_to_mark()
        self._stack[-1].update(items)

    def _setitem(self, _: Any) -> None:
        name, value = self._pop_last(2)
        self._update_dict([name, value])

    def _setitems(self, _: Any) -> None:
        self._update_dict(self._pop_to_mark())

    def _update_dict(self, items: list[Any]) -> None:
        target = self._stack[-1]
        if isinstance(target, dict):  # The items of other mapping classes are ignored.
            target.update(zip(items[::2], items[1::2], strict=True))

    def _global(self, name: str) -> None:
        self._stack.append(GlobalName(name.replace(" ", ".")))

    def _stack_global(self, _: Any) -> None:
        module, name = self._pop_last(2)
        self._stack.append(GlobalName(f"{module}.{name}"))

    def _reduce(self, _: Any) -> None:
        unbuilt = UnbuiltObject(*self._pop_last(2))
        is_bytes = unbuilt.kind == "_codecs.encode"  # Old protocols write bytes in this way.
        self._stack.append(unbuilt.args[0].encode("latin-1") if is_bytes else unbuilt)

    _newobj = _reduce

    def _newobj_ex(self, _: Any) -> None:
        kind, args, _named = self._pop_last(3)
        self._stack.append(UnbuiltObject(kind, args))

    def _build(self, _: Any) -> None:
        state = self._stack.pop()
        if isinstance(self._stack[-1], UnbuiltObject):
            self._stack[-1].state = state
