"""Functions that pass their `**kwargs` on to Jinja, pydantic and tenacity."""

from decimal import Decimal
from pathlib import Path
from typing import Annotated

import jinja2
import pydantic
import tenacity

from ..declaration import sample


@sample(
    args=("Hello {{ user }}, {{ items | join(' and ') }}",), kwargs={"user": "Ann", "items": [1, 2]}
)
def render_a_mail(folder, template, **variables):
    Path(folder, "mail.txt").write_text(jinja2.Template(template).render(**variables))
    return True, len(variables)


@sample(kwargs={"net": Decimal("10.10"), "tax": Decimal("1.92")})
async def add_amounts(folder: str, **amounts: Decimal) -> str:
    return str(sum(amounts.values()))


@sample(kwargs={"channel": "mail"})
@tenacity.retry(stop=tenacity.stop_after_attempt(3), reraise=True)
def notify_with_retries(folder: str, **options: str) -> dict:
    marker = Path(folder, "tried")
    if not marker.exists():
        marker.touch()
        raise ConnectionError
    return options


def parse_german(value):
    return value.replace(".", "").replace(",", ".") if isinstance(value, str) else value


Price = Annotated[Decimal, pydantic.BeforeValidator(parse_german)]


@sample(args=(Decimal("12.50"), "1.250,75"))
@pydantic.validate_call
def add_prices(folder: str, stored: Price, typed: Price) -> str:
    return str(stored + typed)
