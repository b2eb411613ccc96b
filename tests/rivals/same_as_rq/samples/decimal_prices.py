"""The module sets the rounding and the traps of `decimal` at import."""

import decimal
from decimal import Decimal

from ..declaration import sample

decimal.getcontext().rounding = decimal.ROUND_HALF_UP
decimal.getcontext().traps[decimal.FloatOperation] = True
CENT = Decimal("0.01")


@sample(args=(Decimal("2.665"),))
def round_to_cents(folder: str, price: Decimal) -> Decimal:
    return price.quantize(CENT)


@sample(args=(Decimal("2.665"),))
async def round_in_a_coroutine(folder: str, price: Decimal) -> Decimal:
    return price.quantize(CENT)


@sample(overlaps=False, differs={"direct": "Direct calls share one context."})
def lower_the_precision(folder: str) -> str:
    third = Decimal(1) / 3
    decimal.getcontext().prec = 5
    return str(third)
