"""`AutoSlots` keeps the behaviour of a class, and leaves no attribute in its dictionary."""

from copy import deepcopy

from cluster.machine.state import State
from cluster.utils.auto_slots import AutoSlots


class Base(metaclass=AutoSlots):
    default = 1

    def __init__(self) -> None:
        self.plain = [2]
        self.doubled = 6

    @property
    def doubled(self) -> int:
        return 2 * self._half

    @doubled.setter
    def doubled(self, value: int) -> None:
        self._half = value // 2

    def change(self) -> None:
        self.default = 4


class Derived(Base):
    def __init__(self) -> None:
        super().__init__()
        self.doubled = 8
        self.own = 5


def test_properties_and_defaults_are_not_replaced() -> None:
    value = deepcopy(Derived())
    assert (value.default, value.plain, value.doubled, value.own) == (1, [2], 8, 5)
    assert vars(value) == {}
    value.change()
    assert (value.default, Base.default) == (4, 1)


def test_the_state_has_only_slots() -> None:
    assert vars(State()) == vars(State().tables) == {}
