"""Derives awkward values from the schemas of the OpenAPI document.

A *site* is one place in a request: a field, an item, a path part, a query parameter or a header. A
*variant* is one value for a site. Each request of the sweep is valid except at one site.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Raw

from quorate.wire.parsing.nesting_depth import BODY_NESTED_MAX, NESTED_MAX

Schema = Mapping[str, Any]
Put = Callable[[Any], Any]

REPEATS = 4_000
REFERENCES = (
    {"$param": "p"}, {"$output": "a"}, {"$outcome": "a"}, {"$item": True}, {"$secret": "s"},
    "secret://s",
)  # fmt: skip
SURROGATE = Raw(rb'"a\ud83c"')
UNREADABLE = {"1e999": Raw(b"1e999"), "NaN": Raw(b"NaN"), "lone surrogate": SURROGATE}
MOMENTS = (
    "0001-01-01T00:00:00+23:59", "1970-01-01T00:00:00Z", "9989-08-31T23:59:59Z",
    "9999-12-31T23:59:59-23:59",
)  # fmt: skip
CRON = ("* * * * * *", "0 0 30 2 *", "0 0 29 2 1#5", "*/0 * * * *", f"0-{10**30} * * * *")
# Texts in a language of their own, which no schema describes, by the name of their field.
LANGUAGES = {
    "schedule": CRON,
    "cron_expression": CRON,
    "timezone": ("Pacific/Apia", "America", "../UTC"),
    "rate": (f"{10**30}/s", f"1/{10**30}d", "1/0s", "1e999/s"),
}
DAYS = ("0001-01-01", "9999-12-31", "2027-02-30")
PLAIN_VALUES = {"integer": 1, "number": 1, "boolean": True, "null": None}
FORMATS = {"date-time": "2027-01-01T00:00:00Z", "date": "2027-01-01"}


class Size(NamedTuple):
    """How long a text and a list are where the schema sets no limit."""

    characters: int
    items: int
    is_deep: bool


QUICK = Size(100_000, 4_000, is_deep=False)
DEEP = Size(250_000, 80_000, is_deep=True)


class Variant(NamedTuple):
    """`is_forbidden`: the schema forbids this value, so the node must refuse it."""

    name: str
    value: Any
    is_forbidden: bool = False


class Site(NamedTuple):
    """`put` returns the whole body with a value at this site. `field` names the site independently
    of the route, such as CallbackRequest.payload."""

    pointer: str
    field: str
    schema: Schema
    valid: Any
    put: Put


def nested(depth: int, opening: bytes = b"[", closing: bytes = b"]") -> Raw:
    return Raw(opening * depth + b"1" + closing * depth)


def is_free_form(schema: Schema) -> bool:
    return "enum" not in schema and not isinstance(schema.get("type"), str)


class Schemas:
    """The components of the document. `examples` has valid objects by the name of a component."""

    def __init__(
        self, components: Mapping[str, Schema], examples: Mapping[str, Sequence[Any]], size: Size
    ) -> None:
        self._components = components
        self._examples = examples
        self._size = size

    def alternatives(self, schema: Schema) -> list[Schema]:
        """The schema without references and unions. Null is not an alternative."""
        if "$ref" in schema:
            return self.alternatives(self._components[schema["$ref"].rpartition("/")[2]])
        if "anyOf" in schema:
            return [each for part in schema["anyOf"] for each in self.alternatives(part)]
        return [] if schema.get("type") == "null" else [schema]

    def examples(self, schema: Schema) -> list[Any]:
        """Valid values: the examples of a component, or else the smallest value of the schema."""
        schema = self.alternatives(schema)[0]
        name = schema.get("title", "")
        found = self._examples.get(name) or self._examples.get(name.removesuffix("Changes"))
        return list(found or [self._smallest(schema)])

    def _smallest(self, schema: Schema) -> Any:
        kind = schema.get("type")
        if "enum" in schema:
            return schema["enum"][-1]
        if kind == "object":
            fields = schema.get("properties", {})
            return {name: self.examples(fields[name])[0] for name in schema.get("required", ())}
        if kind == "array":
            return [self.examples(schema.get("items", {}))[0]] * max(schema.get("minItems", 1), 1)
        if kind == "string":
            return FORMATS.get(schema.get("format", ""), "a" * max(schema.get("minLength", 1), 1))
        if kind in ("integer", "number"):
            return max(schema.get("minimum", 1), 1)
        return PLAIN_VALUES.get(str(kind), 1)

    # -- sites -----------------------------------------------------------------------------------

    def sites(
        self,
        schema: Schema,
        given: Sequence[Any],
        put: Put = lambda value: value,
        pointer: str = "",
        field: str = "",
        outer: tuple[str, ...] = (),
    ) -> Iterator[Site]:
        """All sites of a value. `given` are valid values for this place, if any are known."""
        for each in self.alternatives(schema):
            valid = [value for value in given if _fits(each, value)] or self.examples(each)
            yield Site(pointer, field or each.get("title", ""), each, valid[0], put)
            if "properties" in each:
                if each["title"] not in outer:
                    yield from self._fields(each, valid, put, pointer, (*outer, each["title"]))
            elif each.get("type") == "array":
                items, rest = valid[0][-1:], valid[0][:-1]
                yield from self.sites(
                    each.get("items", {}), items, lambda v, rest=rest: put([*rest, v]),
                    f"{pointer}/{len(rest)}", f"{field}[]", outer,
                )  # fmt: skip
            elif each.get("type") == "object":
                yield from self._entries(each, valid, put, pointer, field, outer)
            elif is_free_form(each):
                for value in valid:
                    yield from _inside(value, put, pointer, field)

    def _fields(
        self, schema: Schema, valid: list[Any], put: Put, pointer: str, outer: tuple[str, ...]
    ) -> Iterator[Site]:
        """A field is varied in the first example that has it, so that its companions are there. A
        free-form field is varied in every example that has it."""
        bases = [*valid, *self._examples.get(schema["title"].removesuffix("Changes"), ())]
        bases = [base for n, base in enumerate(bases) if base not in bases[:n]]
        for name, part in schema["properties"].items():
            having = [base for base in bases if name in base] or bases[:1]
            is_free = any(map(is_free_form, self.alternatives(part)))
            for base in having if is_free else having[:1]:
                yield from self.sites(
                    part, [base[name]] if name in base else [],
                    lambda v, base=base, name=name: put({**base, name: v}),
                    f"{pointer}/{name}", f"{schema['title']}.{name}", outer,
                )  # fmt: skip

    def _entries(
        self,
        schema: Schema,
        valid: list[Any],
        put: Put,
        pointer: str,
        field: str,
        outer: tuple[str, ...],
    ) -> Iterator[Site]:
        """Yields the sites of an object whose keys the user chooses."""
        values = schema.get("additionalProperties") or {}
        base = valid[0] or {"a": self.examples(values)[0]}
        first = next(iter(base))
        names = {"type": "string", **schema.get("propertyNames", {})}
        yield Site(
            f"{pointer}/(name)", f"{field}(name)", names, first,
            lambda v: put({v: base[first]}) if isinstance(v, str) else put(base),
        )  # fmt: skip
        if any(map(is_free_form, self.alternatives(values))):
            yield Site(
                f"{pointer}/{first}", f"{field}[]", {}, base[first],
                lambda v: put({**base, first: v}),
            )  # fmt: skip
            yield from _inside(base, put, pointer, field)
        else:
            yield from self.sites(
                values, [base[first]], lambda v: put({**base, first: v}), f"{pointer}/{first}",
                f"{field}[]", outer,
            )  # fmt: skip

    # -- variants --------------------------------------------------------------------------------

    def variants(self, site: Site) -> Iterator[Variant]:
        """The values for a site in a JSON body."""
        schema, kind = site.schema, site.schema.get("type")
        if is_free_form(schema):
            yield from self.free_form(is_inner=schema is INNER)
            return
        if self._size.is_deep or not site.pointer:  # The decoder refuses these for every type.
            yield from (Variant(name, value) for name, value in UNREADABLE.items())
            yield from (Variant(f"{value!r}", value) for value in (None, [], {}, "", -1, True))
        if "enum" in schema:
            yield from (Variant(repr(value), value) for value in schema["enum"])
        elif kind == "boolean":
            yield from (Variant(f"{value}", value) for value in (True, False))
        elif kind in ("integer", "number"):
            yield from numbers(schema)
        elif kind == "string":
            yield from texts(schema, site.valid, self._size.characters)
            yield from (Variant(x, x) for x in LANGUAGES.get(site.pointer.rpartition("/")[2], ()))
        elif kind == "array":
            yield from self._lists(schema, site.valid)
        elif "properties" in schema:
            yield from self._recursions(schema, site.valid)
        else:
            value = next(iter(site.valid.values()), None)
            value = value or self.examples(schema.get("additionalProperties") or {})[0]
            count = schema.get("maxProperties", self._size.items)
            yield Variant("no entries", {})
            yield Variant(f"{count} entries", {f"a{n}": value for n in range(count)})

    def _lists(self, schema: Schema, valid: list[Any]) -> Iterator[Variant]:
        item = valid[-1] if valid else self.examples(schema.get("items", {}))[0]
        count = schema.get("maxItems", self._size.items)
        yield Variant("no items", [])
        yield Variant(f"{count} equal items", [item] * count)
        if _numbered(item, 1) != item and (count <= self._size.items or self._size.is_deep):
            items = [*valid[:-1], *(_numbered(item, n) for n in range(count - len(valid[:-1])))]
            yield Variant(f"{count} different items", items)

    def _recursions(self, schema: Schema, valid: Any) -> Iterator[Variant]:
        """An object that may contain its own kind, as deep as a body may be."""
        for name, part in schema["properties"].items():
            for each in self.alternatives(part):
                is_list = each.get("type") == "array"
                inner = self.alternatives(each.get("items", {}))[0] if is_list else each
                if inner.get("title") != schema["title"]:
                    continue
                base = next((one for one in self.examples(schema) if name in one), valid)
                deepest = BODY_NESTED_MAX // (1 + is_list) - 5
                for depth in (5, 100, 300, deepest) if self._size.is_deep else (deepest,):
                    value = self.examples(schema)[0]
                    for _ in range(depth):
                        value = {**base, name: [value] if is_list else value}
                    yield Variant(f"{name} {depth} deep", value)
                if not self._size.is_deep:
                    return

    def free_form(self, *, is_inner: bool = False) -> Iterator[Variant]:
        """`is_inner`: the site is inside of a free-form value that the node interprets."""
        yield from (Variant(f"{value!r}", value) for value in (None, [[]], {"field": []}, "\0", -1))
        yield Variant("1e999", UNREADABLE["1e999"])
        yield Variant("a placeholder", REFERENCES[0])
        if is_inner and not self._size.is_deep:
            return
        yield from (Variant(name, UNREADABLE[name]) for name in ("NaN", "lone surrogate"))
        yield from self.unreadable()
        yield Variant("2**64", 2**64)
        yield Variant(f"lists {BODY_NESTED_MAX - 10} deep", nested(BODY_NESTED_MAX - 10))
        yield from self.large()
        if self._size.is_deep:
            yield Variant("5,000 digits", {"a": Raw(b"9" * 5_000)})
            for depth in (250, 290, 330, NESTED_MAX - 2):
                yield Variant(f"lists {depth} deep", {"a": nested(depth)})
            for reference in REFERENCES:
                yield Variant(f"{reference} repeated", {"a": [reference] * REPEATS})

    def unreadable(self) -> Iterator[Variant]:
        """Values that pass as text, but that code which decodes or walks them may fail on."""
        yield Variant("1e999 in an object", {"a": UNREADABLE["1e999"]})
        yield Variant(f"objects {NESTED_MAX} deep", nested(NESTED_MAX, b'{"a":', b"}"))

    def large(self) -> Iterator[Variant]:
        yield Variant("a long text", {"a": "x" * (self._size.characters // 2)})
        text = b'"%b"' % (b"x" * (self._size.characters // 2))
        yield Variant("a long text inside 450 objects", Raw(b'{"a":' * 450 + text + b"}" * 450))
        yield Variant("a long list", {"a": [REPEATS - 1, []] * (self._size.items // 2)})


INNER: Schema = {"description": "a part of a free-form value"}


def _inside(value: Any, put: Put, pointer: str, field: str) -> Iterator[Site]:
    """The parts of the example for a free-form field, which show what the node reads in it."""
    if isinstance(value, dict):
        parts = [(k, v, lambda new, k=k: put({**value, k: new})) for k, v in value.items()]
    elif isinstance(value, list):
        parts = [
            (n, v, lambda new, n=n: put([*value[:n], new, *value[n + 1 :]]))
            for n, v in enumerate(value[:3])
        ]
    else:
        return
    for step, inner, put_inner in parts:
        yield Site(f"{pointer}/{step}", f"{field}/{step}", INNER, inner, put_inner)
        yield from _inside(inner, put_inner, f"{pointer}/{step}", f"{field}/{step}")


def _fits(schema: Schema, value: Any) -> bool:
    kinds = {"object": dict, "array": list, "string": str, "integer": int, "number": int | float}
    if "enum" in schema:
        return value in schema["enum"]
    return is_free_form(schema) or isinstance(value, kinds.get(schema["type"], bool))


def _numbered(item: Any, number: int) -> Any:
    """An item like this one that differs from those with other numbers."""
    if isinstance(item, dict):
        names = [name for name in ("id", "name", "job_id", "date") if name in item][:1]
        steps = {"number": number + 1} if "number" in item else {}
        return {**item, **(steps or {name: _numbered(item[name], number) for name in names})}
    if isinstance(item, int):
        return item + number
    if not isinstance(item, str):
        return item
    if re.match(r"\d{4}-\d\d-\d\d", item):
        return f"{2027 + number // 336}-{number // 28 % 12 + 1:02}-{number % 28 + 1:02}{item[10:]}"
    return str(number + 1) if item.startswith("<") or item.isdecimal() else f"{item}{number}"


def numbers(schema: Schema) -> Iterator[Variant]:
    """The least and the greatest number that the schema allows."""
    is_whole = schema["type"] == "integer"
    least = schema.get("minimum", -(2**63) if is_whole else -1e308)
    if "exclusiveMinimum" in schema:
        least = schema["exclusiveMinimum"] + (1 if is_whole else 1e-300)
    most = [2**31, 2**63, 10**30] if is_whole else [1e12, 1e308]
    for number in (least, *([schema["maximum"]] if "maximum" in schema else most)):
        yield Variant(f"{number}", number)


def texts(schema: Schema, valid: str, unlimited: int) -> Iterator[Variant]:
    if schema.get("format") in FORMATS:
        extremes = MOMENTS if schema["format"] == "date-time" else DAYS
        yield from (Variant(text, text) for text in extremes)
        return
    length, pattern = schema.get("maxLength", unlimited), schema.get("pattern")
    yield Variant("NUL", "a\0b", is_forbidden=bool(pattern) and not re.search(pattern, "a\0b"))
    yield Variant(f"{length} letters", "a" * length)
    if pattern and not re.search(pattern, "a" * length):  # The pattern may hold the limit.
        for longest in [n for n in range(300) if re.search(pattern, "a" * n)][-1:]:
            yield Variant(f"{longest} letters", "a" * longest)
    yield Variant(f"{length} emoji", "\U0001f600" * min(length, unlimited // 4))
    if "maxLength" not in schema or valid.startswith("<"):
        yield Variant(f"{length} digits", "9" * length)
    if not schema.get("minLength"):
        yield Variant("empty", "")
    if "://" in valid:
        for host in ("[", "a.invalid:99999", "a..invalid", "%", "u:p@"):
            yield Variant(f"the host {host}", f"{valid.partition('://')[0]}://{host}/")
    if "maxLength" not in schema:
        yield Variant("a digit that is not ASCII", "\u00b2")
        if len(valid) > 1 and not valid.startswith("<"):
            yield Variant(
                "the valid text repeated", ",".join([valid] * (length // len(valid) // 2))
            )
