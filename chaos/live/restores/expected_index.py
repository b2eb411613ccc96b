"""Computes which index a restore must reach, or why it must be refused, from the complete log and
the part of it that the restore is given."""

from dataclasses import dataclass

from chaos.live.restores.backup_archive import Truth, fulls, reach
from chaos.live.restores.restored import Case, Outcome
from chaos.live.restores.rules import Base


@dataclass(frozen=True)
class Expected:
    """`index` is the last entry to restore. It is 0 if the restore must be refused for `why`."""

    index: int
    why: str = ""
    may_refuse: bool = False  # the given folder alone cannot show that the target is reached
    newest: int = 0  # the newest index in the folder; reaching it is also correct

    def fault(self, outcome: Outcome) -> str:
        """Describes what is wrong with the outcome, or returns ""."""
        if outcome.is_crash:
            return f"crashed: {outcome.reason}"
        if outcome.told is None:
            is_right = self.may_refuse or not self.index
            return "" if is_right else f"refused, but {self.index} can be reached: {outcome.reason}"
        reached = outcome.told["index"]
        if self.newest and reached >= self.newest:
            return ""
        if not self.index:
            return f"restored to {reached}, but {self.why}"
        return "" if reached == self.index else f"restored to {reached}, not to {self.index}"


def expected(case: Case, base: Base, truth: Truth) -> Expected:
    """`truth` must belong to the cluster that took the backup."""
    if case.log is None:
        return Expected(base.index)
    if 0 < case.to_index < base.index or 0 < case.to_ms < base.now_ms:
        return Expected(0, "the backup is newer than the restore point")
    there, reached, beyond = reach(case.log), base.index, 0
    for index in truth.after(base.index):
        if is_past(case, truth, index) or index not in there or index in truth.broken:
            beyond = index
            break
        reached = index
    newest = max([*there, *(int(path.name.split("-")[1]) for path in fulls(case.log))], default=0)
    if case.to_index == reached:
        return Expected(reached)
    if not case.to_index and not case.to_ms:
        # Elections use up indexes, so a backup may have a higher index but no newer data.
        if any(index <= newest for index in truth.after(reached)):
            return Expected(0, f"the folder also contains index {newest}", newest=newest)
        return Expected(reached)
    if beyond in there and beyond not in truth.broken:  # it is past the target
        return Expected(reached)
    if beyond and is_past(case, truth, beyond):
        return Expected(reached, may_refuse=True)
    return Expected(0, f"the log in that folder ends or has a gap after {reached}")


def is_past(case: Case, truth: Truth, index: int) -> bool:
    """Whether the entry comes after the restore target."""
    return 0 < case.to_index < index or 0 < case.to_ms < truth.times_ms.get(index, 0)
