"""Loads scenario files, which define the cluster, the load, and the faults and their durations."""

import tomllib
from pathlib import Path
from random import Random

from msgspec import Struct, convert, field

FOLDER = Path(__file__).with_name("scenarios")


class ClusterPart(Struct, forbid_unknown_fields=True):
    """`wires` puts proxies between the nodes, and `segment` gives each a network namespace.
    `clock_bound_s` is the largest clock jump that nodes accept. `disk_mb` puts all data on a file
    system of that size. `latecomers` counts the workers from programs/late_worker.py."""

    nodes: int = 3
    workers: int = 2
    slots: int = 16
    wires: bool = False
    segment: bool = False
    clock_bound_s: float = 0.0
    disk_mb: int = 0
    latecomers: int = 0
    protocols: tuple[str, ...] = ("stream", "poll")  # assigned to workers in turn


class LoadPart(Struct, forbid_unknown_fields=True):
    """The numbers of clients for jobs, registers and versioned registers. `think_s` is a job
    client's longest pause between two requests."""

    clients: int = 3
    registers: int = 2
    versions: int = 2
    think_s: float = 0.1


class FaultPart(Struct, forbid_unknown_fields=True):
    """`weight` is the fault's relative frequency, and `seconds` the range of its duration."""

    name: str
    weight: int = 1
    seconds: tuple[float, float] = (0.1, 1.5)


class Scenario(Struct, forbid_unknown_fields=True):
    about: str
    faults: list[FaultPart]
    calm_s: tuple[float, float] = (0.2, 1.0)  # between two faults
    cluster: ClusterPart = field(default_factory=ClusterPart)
    load: LoadPart = field(default_factory=LoadPart)
    excused: list[str] = field(default_factory=list)  # texts of log errors that the faults cause
    counted: list[str] = field(default_factory=list)  # consensus errors that the faults cause
    name: str = ""

    def draw(self, rng: Random) -> tuple[str, float]:
        """The next fault, and how many seconds it lasts."""
        fault = rng.choices(self.faults, [each.weight for each in self.faults])[0]
        return fault.name, rng.uniform(*fault.seconds)


def names() -> list[str]:
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def load(name: str) -> Scenario:
    """Raises ValueError for an unknown name or an invalid file."""
    if name not in names():
        raise ValueError(f"no scenario {name!r}; there are {', '.join(names())}")
    told = tomllib.loads((FOLDER / f"{name}.toml").read_text())
    return convert({**told, "name": name}, Scenario)
