"""Derives what each transaction does from the seed and the order number alone, so that the judge
and the application need not communicate."""

from dataclasses import dataclass
from random import Random
from typing import Any, Literal

End = Literal["commit", "roll back", "die"]
# The points at which an application dies. At `committing`, a timer kills it during the commit.
DEATHS = ("begun", "inserted", "submitted", "committing", "committed")
DIES, ROLLS_BACK = 0.02, 0.15  # shares of the transactions
UNDONE = 0.25  # the share of parts in a savepoint that is rolled back
IN_SAVEPOINT = 0.25  # the share of parts in a savepoint that is released
PARTS_MAX = 3
DELAY_S = 1.5
NOTES = ("", "plain", "Łódź, 'quoted' \"twice\" \\ % %s :name ?", "🚚\n\tü")


@dataclass(frozen=True)
class Part:
    """A row of the order and its job, which are committed or rolled back together."""

    order: int
    number: int
    note: str
    options: dict[str, Any]
    savepoint: Literal["", "released", "rolled back"]

    @property
    def mark(self) -> str:
        """The tag that identifies this part's job."""
        return f"{self.order}.{self.number}"


@dataclass(frozen=True)
class Order:
    number: int
    way: int  # selects the connection type, modulo the number of types
    parts: tuple[Part, ...]
    end: End
    dies_at: str


def order(seed: int, number: int) -> Order:
    rng = Random(f"{seed}/{number}")
    chance = rng.random()
    end: End = "die" if chance < DIES else "roll back" if chance < DIES + ROLLS_BACK else "commit"
    way = rng.randrange(1 << 30)
    dies_at = rng.choice(DEATHS) if end == "die" else ""
    parts = tuple(_part(rng, number, part) for part in range(rng.choice((1, 1, 1, 2, PARTS_MAX))))
    return Order(number, way, parts, end, dies_at)


def _part(rng: Random, order: int, number: int) -> Part:
    options: dict[str, Any] = {
        "priority": rng.randint(1, 10),
        "max_retries": rng.randint(10, 15),  # enough to outlast all worker kills
        "timeout": rng.randint(60, 600),
        "tags": [f"{order}.{number}", "outbox"],
        "queue": rng.choice(("default", "mail")),
    }
    if rng.random() < 0.2:
        options["key"] = f"order {order}.{number}"
    if rng.random() < 0.1:
        options["delay"] = DELAY_S
    if rng.random() < 0.2:
        options["keys"] = {"customer": str(order % 50)}
    chance = rng.random()
    savepoint: Any = "released" if chance < IN_SAVEPOINT else ""
    savepoint = "rolled back" if chance > 1 - UNDONE else savepoint
    return Part(order, number, rng.choice(NOTES), options, savepoint)
