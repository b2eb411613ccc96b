"""Runs the same programs on the last release and on the checkout, and prints each difference."""

import argparse
import sys
from pathlib import Path

from tests.releases import LAST_RELEASE, ROOT

from .comparison import CannotCompare, compare
from .selection import selected_programs


def main() -> int:
    subjects = ", ".join(dict.fromkeys(name.split("/")[0] for name in selected_programs(["*"])))
    parser = argparse.ArgumentParser(prog="python -m tests.compare", description=__doc__)
    parser.add_argument(
        "cases",
        nargs="*",
        default=["*"],
        help=f"SUBJECT[/PROGRAM[/SCENARIO[/OPTIONS]]], with wildcards; the subjects are {subjects}",
    )
    parser.add_argument(
        "--results", type=Path, default=ROOT / "build/compare", help="a folder for facts and logs"
    )
    args = parser.parse_args()
    for pattern in args.cases:
        if not selected_programs([pattern]):
            parser.error(f"no program matches {pattern!r}. The subjects are {subjects}.")
    print(f"Comparing {LAST_RELEASE} (-) with the checkout (+).", flush=True)
    try:
        has_passed = compare(args.cases, args.results.resolve())
    except CannotCompare as error:
        parser.exit(2, f"{error}\n")
    print(f"The facts and the log of each case are in {args.results}/old and {args.results}/new.")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
