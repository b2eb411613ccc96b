"""What a program imports: its settings, the world outside it, and the decorator `scenario`.

The caller and each worker run their own copy of the program's module, with their own settings.
They share only the working directory, which holds the ledger of side effects.
"""

import json
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from quorate import Scheduler

SETTINGS: dict[str, Any] = json.loads(os.environ.get("COMPARE_SETTINGS", "{}"))

Play = Callable[..., Awaitable[None]]


def setting(name: str, default: Any = None) -> Any:
    """Returns an option of the case or a setting of this worker. Call it at the top level of the
    module. With the defaults, the module must import on both sides."""
    return SETTINGS.get(name, default)


def application(**options: Any) -> Scheduler:
    """Returns the program's application. Assign it to `app`."""
    return Scheduler(name="shop", **options)


def shared_file(name: str) -> Path:
    return Path(os.environ["COMPARE_FOLDER"], name)


def effect(topic: str, *values: object) -> None:
    """Records a side effect. Order counts only within a topic, so give concurrent work separate
    topics. Of UUIDs and hexadecimal keys, only which of them are equal is compared."""
    with shared_file("ledger").open("a") as ledger:
        ledger.write(json.dumps([topic, ", ".join(map(repr, values))]) + "\n")


def effects() -> dict[str, list[str]]:
    """Returns the side effects so far, by topic."""
    found: dict[str, list[str]] = {}
    *complete_lines, _ = shared_file("ledger").read_text().split("\n")
    for topic, text in map(json.loads, complete_lines):
        found.setdefault(topic, []).append(text)
    return found


def set_flag(name: str, is_set: bool = True) -> None:
    """Sets a condition of the outside world, such as an outage, which every process sees."""
    if is_set:
        shared_file(f"flag {name}").touch()
    else:
        shared_file(f"flag {name}").unlink(missing_ok=True)


def flag(name: str) -> bool:
    return shared_file(f"flag {name}").exists()


@dataclass(frozen=True)
class Scenario:
    play: Play
    options: dict[str, Iterable[Any]]
    is_real: bool
    begins_on_baseline: bool
    lists_jobs: bool
    node_settings: dict[str, Any]

    def cases(self) -> Iterator[dict[str, Any]]:
        for values in product(*self.options.values()):
            yield dict(zip(self.options, values, strict=True))


def scenario(
    *,
    real: bool = False,
    begins_on_baseline: bool = False,
    lists_jobs: bool = True,
    node_settings: dict[str, Any] | None = None,
    **options: Iterable[Any],
) -> Callable[[Play], Scenario]:
    """Declares an async function that takes a `Stage`.

    Args:
        real: Uses real processes and time instead of the simulation, which costs seconds.
        begins_on_baseline: The node and the workers run the baseline until `stage.upgrade()`. This
            implies `real`.
        lists_jobs: Whether the starts and the final state of every job are facts.
        options: Each combination of these values is a case. `setting` returns the values, and the
            function gets those that it has parameters for.
    """

    def declare(play: Play) -> Scenario:
        return Scenario(
            play=play,
            options=options,
            is_real=real or begins_on_baseline,
            begins_on_baseline=begins_on_baseline,
            lists_jobs=lists_jobs,
            node_settings=node_settings or {},
        )

    return declare
