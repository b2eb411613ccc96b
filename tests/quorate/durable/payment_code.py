"""Generates the releases of a function that charges and ships an order.

A release is a list of statements, from which its source is written. A statement keeps its `place`
in all releases, so that places say how far an order has come whichever release runs it.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from random import Random
from textwrap import indent
from typing import Any
from uuid import UUID, uuid4

from pydantic import Field

from quorate import Context, NonRetryable, SyncContext
from tests.quorate.durable.payment_ledger import ChargeCode, Expired, Invalid, Order

CHARGE = 300  # a place
SHIP = 600
END = 900
TRIES = 2  # of each step
WAITS = ("receive", "sleep", "confirm")
MISTAKES = ("bug", "return")
TOPICS = ("default", "customer")
KEY_STEP = "key"


class Style(Enum):
    """How all releases of a history charge and refund."""

    STEP_KEY = auto()
    CALLED_TASK = auto()  # An ordinary task charges, with its public id as the key.
    RANDOM_KEY = auto()
    PUBLIC_ID = auto()  # The function's own. No undo could renew that key.
    REFUND_IN_HANDLER = auto()
    REFUND_AFTER_CHECK = auto()

    @property
    def refunds_by_hand(self) -> bool:
        return self in (Style.REFUND_IN_HANDLER, Style.REFUND_AFTER_CHECK)

    @property
    def allows_undo(self) -> bool:
        return not self.refunds_by_hand and self is not Style.PUBLIC_ID


@dataclass(frozen=True)
class Statement:
    place: int
    kind: str
    name: str
    declarations: tuple[str, ...] = ()
    patch: str = ""  # The statement runs only if `ctx.patched` says so.
    unpatched_name: str = ""  # Otherwise the step runs under this name.
    seconds: int = 0
    topic: str = TOPICS[0]
    first_release: int = 0  # A step fails for the orders from before this release.


DRAW_KEY = Statement(CHARGE - 1, "key", KEY_STEP)


@dataclass(frozen=True)
class Release:
    number: int
    statements: tuple[Statement, ...]
    has_undo: bool
    stops_on_error: bool
    timeout_s: int | None  # A waiting function is suspended after half of it.
    style: Style
    is_plain: bool = False
    error_class: str = "Expired"
    cents: int = 900
    has_gift_option: bool = True

    @property
    def name(self) -> str:
        return f"v{self.number}"

    @property
    def options(self) -> dict[str, Any]:
        options: dict[str, Any] = {"max_retries": TRIES - 1, "timeout": self.timeout_s}
        options["on_error"] = "stop" if self.stops_on_error else "fail"
        return options

    @property
    def charge_names(self) -> set[str]:
        charge = _at(self, CHARGE)
        return {charge.name, charge.unpatched_name} - {""}

    @property
    def _declared_charge_names(self) -> tuple[str, ...]:
        renames = [each for each in _at(self, CHARGE).declarations if "renamed" in each]
        names = self.charge_names
        for old, new in (each.split("'")[1::2] for each in reversed(renames)):
            if new in names:  # Otherwise the declaration does not lead to this step.
                names.add(old)
        return tuple(sorted(names))

    def function(self, orders: Mapping[int, Order], pay: object) -> Callable[..., Any]:
        used = (Context, Expired, Field, Invalid, NonRetryable, SyncContext, UUID, uuid4)
        namespace: dict[str, Any] = {each.__name__: each for each in used}
        namespace |= {"orders": orders, "pay": pay, "__name__": __name__}
        names = self._declared_charge_names
        is_renamed = len(names) > 1 and not _at(self, CHARGE).patch
        namespace["CODE"] = ChargeCode(names, self.has_undo, is_renamed)
        exec(compile(self.source(), self.name, "exec", dont_inherit=True), namespace)
        function: Callable[..., Any] = namespace["fulfil"]
        return function

    def source(self) -> str:
        parameters = [
            "ctx: Context, number: int, address: str",
            f"cents: int = {self.cents}",
            "reference: UUID = Field(default_factory=uuid4)",
            *["is_gift: bool = False"] * self.has_gift_option,
        ]
        body = ["order = orders[number]", "order.job_id = ctx.job_id"]
        for each in self.statements:
            body += [*each.declarations, self._patched(each)]
        lines = "\n".join([*filter(None, body), "return 'done'"])
        source = _block(f"async def fulfil({', '.join(parameters)}) -> str", lines)
        if not self.is_plain:
            return source
        return source.removeprefix("async ").replace("await ", "").replace("Context", "SyncContext")

    def _patched(self, statement: Statement) -> str:
        text = self._text(statement)
        if statement.patch:
            text = _block(f"if await ctx.patched({statement.patch!r})", text)
        if statement.unpatched_name:
            old = self._text(replace(statement, name=statement.unpatched_name))
            text += "\n" + _block("else", old)
        return text

    def _text(self, statement: Statement) -> str:
        place, name, seconds = statement.place, repr(statement.name), statement.seconds
        step = f"with order.step({place})"
        wait = f"with order.wait({place}, {self.is_plain})"
        match statement.kind:
            case "quote":
                return _block(step, f"await ctx.run({name}, order.quote, cents, reference)")
            case "charge":
                return _block(step, f"receipt = await {self._charge(name)}")
            case "key":
                return f"key = str(await ctx.uuid({name}))"
            case "ship":
                call = _block(step, f"await ctx.run({name}, order.ship, {place}, address)")
                return self._with_refund(call)
            case "note":
                return _block(step, f"await ctx.run({name}, order.note, {statement.first_release})")
            case "coupon":
                call = _block("try", f"await ctx.run({name}, order.redeem, {self.error_class})")
                handler = _block(f"except {self.error_class}", "pass")
                return _block(f"with order.code({place})", f"{call}\n{handler}")
            case "sleep":
                return _block(wait, f"await ctx.sleep({name}, {seconds})")
            case "confirm":
                call = f"is_approved = await ctx.confirm('Go on?', name={name}, timeout={seconds})"
                return _block(wait, call) + "\n" + _block("if not is_approved", "return 'refused'")
            case "receive":
                options = f"timeout={seconds}, topic={statement.topic!r}"
                call = f"message = await ctx.receive({name}, str, {options})"
                refusal = _block(f"with order.code({place + 1})", "raise NonRetryable('withdrawn')")
                check = _block("if message and message.payload == 'withdraw'", refusal)
                return _block(wait, call) + "\n" + check
            case "bug":
                code = f"with order.code({place}, may_fail={not self.stops_on_error})"
                return _block(code, "1 / (number % 3 == 0)")
            case "return":
                return _block("if number % 2", "return 'early'")
        return ""  # Only the declarations of a removed statement are left.

    def _charge(self, name: str) -> str:
        if self.style is Style.CALLED_TASK:
            return f"ctx.call({name}, pay, number, cents, reference, CODE)"
        caller = "ctx.with_options(undo=order.refund, undo_retries=1)" if self.has_undo else "ctx"
        key = {Style.RANDOM_KEY: ", key", Style.PUBLIC_ID: ", ctx.public_id"}.get(self.style, "")
        return f"{caller}.run({name}, order.charge, {CHARGE}, cents, reference, CODE{key})"

    def _with_refund(self, shipment: str) -> str:
        refund = "await ctx.run('refund', order.refund, receipt)"
        if self.style is Style.REFUND_IN_HANDLER:
            handler = _block("except (NonRetryable, TimeoutError)", f"{refund}\nraise")
            return _block("try", shipment) + "\n" + handler
        if self.style is Style.REFUND_AFTER_CHECK:
            refusal = f"order.reject({SHIP})\n{refund}\nraise NonRetryable('no such address')"
            return _block("if address == 'nowhere'", refusal) + "\n" + shipment
        return shipment


def _block(head: str, body: str) -> str:
    return f"{head}:\n{indent(body, '    ')}"


def _at(release: Release, place: int) -> Statement:
    return next(each for each in release.statements if each.place == place)


def first_release(rng: Random, style: Style) -> Release:
    optional = [
        Statement(100, "quote", "quote"),
        Statement(200, rng.choice(["receive", "sleep"]), "basket", seconds=2),
        Statement(400, "coupon", "coupon"),
        Statement(500, rng.choice(["receive", "sleep"]), "packing", seconds=rng.choice([3, 12])),
        Statement(700, "note", "mail"),
    ]
    statements = [
        *(each for each in optional if rng.random() < 0.6),
        Statement(CHARGE, "charge", "charge"),
        Statement(SHIP, "ship", "ship"),
        Statement(800, "receive", "delivery", seconds=25),
    ]
    if style is Style.RANDOM_KEY:
        statements.append(DRAW_KEY)
    return Release(
        number=1,
        style=style,
        statements=_in_order(statements),
        has_undo=rng.random() < 0.65 and style.allows_undo,
        stops_on_error=rng.random() < 0.4,
        timeout_s=rng.choice([6, 6, None]),
        is_plain=rng.random() < 0.15,
    )


def _in_order(statements: list[Statement]) -> tuple[Statement, ...]:
    return tuple(sorted(statements, key=lambda each: each.place))


def _with(release: Release, statement: Statement) -> Release:
    others = [each for each in release.statements if each.place != statement.place]
    return replace(release, statements=_in_order([*others, statement]))


def _declared(rng: Random, statement: Statement, *declarations: str) -> Statement:
    """A quarter of the changes lack their declaration."""
    if rng.random() < 0.25:
        return statement
    return replace(statement, declarations=(*statement.declarations, *declarations))


def _new_statement(rng: Random, release: Release, kind: str) -> Statement:
    """Places are multiples of ten, and no two releases use the same new one."""
    free = {*range(release.number * 10, END, 100)} - {each.place for each in release.statements}
    place = rng.choice(sorted(free))
    return Statement(place, kind, f"{kind} {place}", seconds=rng.choice([2, 8]))


def _choose(rng: Random, release: Release, *kinds: str) -> Statement | None:
    found = [each for each in release.statements if each.kind in kinds and not each.patch]
    return rng.choice(found) if found else None


def rescuing_release(releases: Collection[Release], style: Style) -> Release:
    """Returns a release that declares all changes, so that it can refund any cancelled order."""
    charge_names = {name for each in releases for name in each.charge_names}
    names = {statement.name for each in releases for statement in each.statements}
    removed = {"patched", "refund", *names} - {KEY_STEP, *charge_names}
    removals = [f"ctx.removed({name!r})" for name in sorted(removed)]
    renames = [f"ctx.renamed({name!r}, 'last charge')" for name in sorted(charge_names)]
    statements = (
        Statement(0, "", "", tuple(removals)),
        *[DRAW_KEY] * (style is Style.RANDOM_KEY),
        Statement(CHARGE, "charge", "last charge", tuple(renames)),
    )
    return Release(
        len(releases) + 1,
        statements,
        style.allows_undo,
        stops_on_error=False,
        timeout_s=6,
        style=style,
    )


# -- changes ---------------------------------------------------------------------------------------


def add(rng: Random, release: Release) -> Release:
    new = _new_statement(rng, release, rng.choice(["note", "note", "note", *WAITS]))
    new = replace(new, first_release=rng.choice([0, release.number]))
    if rng.random() < 0.25:
        return _with(release, replace(new, patch=new.name))
    return _with(release, _declared(rng, new, f"ctx.added({new.name!r})"))


def remove(rng: Random, release: Release) -> Release:
    if (old := _choose(rng, release, "quote", "note", "coupon", *WAITS)) is None:
        return release
    return _with(release, _declared(rng, replace(old, kind=""), f"ctx.removed({old.name!r})"))


def rename(rng: Random, release: Release) -> Release:
    kinds = rng.choice([("charge",), ("charge",), ("ship", "note", "coupon", *WAITS)])
    if (old := _choose(rng, release, *kinds)) is None:
        return release
    new = replace(old, name=f"{old.name} {release.name}")
    return _with(release, _declared(rng, new, f"ctx.renamed({old.name!r}, {new.name!r})"))


def patch_charge(rng: Random, release: Release) -> Release:
    """Replaces the charge under a patch, or deletes the old branch of that patch."""
    old = _at(release, CHARGE)
    if old.patch:
        new = replace(old, patch="", unpatched_name="")
        return _with(release, _declared(rng, new, f"await ctx.patched({old.patch!r})"))
    name = f"payment {release.name}"
    if name == old.name:
        return release
    return _with(release, replace(old, name=name, patch=name, unpatched_name=old.name))


def drop_declaration(rng: Random, release: Release) -> Release:
    if not (declared := [each for each in release.statements if each.declarations]):
        return rename(rng, release)
    old = rng.choice(declared)
    return _with(release, replace(old, declarations=old.declarations[1:]))


def change_wait(rng: Random, release: Release) -> Release:
    if (old := _choose(rng, release, *WAITS)) is None:
        return release
    new = replace(old, seconds=rng.choice([1, 6, 20]), topic=rng.choice(TOPICS))
    if rng.random() < 0.4:
        new = replace(new, kind=rng.choice(WAITS), name=f"{old.name} again")
        new = _declared(rng, new, f"ctx.removed({old.name!r})", f"ctx.added({new.name!r})")
    return _with(release, new)


def make_mistake(rng: Random, release: Release) -> Release:
    return _with(release, _new_statement(rng, release, rng.choice(["bug", *MISTAKES])))


def toggle_undo(rng: Random, release: Release) -> Release:
    return replace(release, has_undo=release.style.allows_undo and not release.has_undo)


def rename_error(rng: Random, release: Release) -> Release:
    return replace(release, error_class={"Expired": "Invalid"}.get(release.error_class, "Expired"))


def change_signature(rng: Random, release: Release) -> Release:
    if rng.random() < 0.5:
        return replace(release, has_gift_option=not release.has_gift_option)
    return replace(release, cents=release.cents + 300)


CHANGES = {
    add: 4,
    remove: 2,
    rename: 3,
    patch_charge: 2,
    drop_declaration: 1,
    change_wait: 2,
    make_mistake: 3,
    toggle_undo: 2,
    rename_error: 1,
    change_signature: 2,
}


def changed_release(rng: Random, old: Release, number: int) -> Release:
    """Makes one or two changes. Most releases also fix the mistakes of the one before."""
    release = replace(old, number=number)
    if rng.random() < 0.7:
        correct = [each for each in old.statements if each.kind not in MISTAKES]
        release = replace(release, statements=_in_order(correct))
    for change in dict.fromkeys(rng.choices([*CHANGES], [*CHANGES.values()], k=2)):
        release = change(rng, release)
    return release
