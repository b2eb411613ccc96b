"""Prints the result of a comparison, and decides whether it has passed."""

from collections.abc import Mapping, Sequence
from itertools import groupby

from .differences import INTENDED, Difference, Intention, differences
from .facts import UNFINISHED, Facts


def _print_differences(heading: str, found: Sequence[Difference]) -> None:
    """Cases with the same differences are printed together."""
    cases: dict[str, list[str]] = {}
    for case, group in groupby(found, lambda each: each.case):
        lines = [f"    {each.fact}\n      - {each.old}\n      + {each.new}" for each in group]
        cases.setdefault("\n".join(lines), []).append(f"  {case}")
    if cases:
        print(f"\n{heading}")
    for text, names in cases.items():
        print(*names, text, sep="\n")


def report(
    old: Mapping[str, Facts],
    new: Mapping[str, Facts],
    intentions: Sequence[Intention],
    required: Sequence[Intention] = (),
) -> bool:
    """Returns whether the comparison has passed. Each of `required` must explain a difference."""
    found = [*differences(old, new)]
    unlisted = found
    for intention in intentions:
        _print_differences(f"Intended: {intention.reason}", [*filter(intention.explains, unlisted)])
        unlisted = [each for each in unlisted if not intention.explains(each)]
    _print_differences(f"NOT LISTED in {INTENDED.name}:", unlisted)

    # A scenario that breaks on both sides shows no difference, but has not compared anything.
    faults = [
        f"{case}: {UNFINISHED}: {facts[UNFINISHED]}"
        for case, facts in new.items()
        if UNFINISHED in facts
    ]
    faults += [f"{case} has recorded no fact." for case, facts in new.items() if not facts]
    faults += [
        f"No case shows this intended difference: {each.reason}"
        for each in required
        if not any(map(each.explains, found))
    ]
    if not new:
        faults.append("No case has this name.")
    print("", *faults, sep="\n")
    print(f"{len(new)} cases, {len(found)} differences, {len(unlisted)} of them not listed.")
    return not unlisted and not faults
