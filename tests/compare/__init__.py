"""`make compare` runs the same programs on the last release and on the checkout.

A *program* is a module in `programs/<subject>/`. It has an ordinary application, and *scenarios*
that say what happens to it. It uses only Quorate's public API, and states no expected result. A
*case* is one scenario with one value for each of its options.

Each of the two *sides*, the baseline and the candidate, plays every case in a fresh process on a
fresh cluster. A case yields named *facts*: its side effects, the exit codes of its commands, its
refusals, and the starts and final states of its jobs.

    program.py        what a program imports
    stage.py          what a scenario can do, in `simulated_stage.py` or `real_stage.py`
    incidents.py      what can happen to any job, for scenarios to cross their tasks with
    facts.py          turns the ledger of a case into facts
    side.py           plays the cases on one version
    differences.py    compares the facts, and applies `intended_differences.toml`
    report.py         prints the differences
    comparison.py     runs both sides

Only `comparison.py` may use the internals of this checkout, because the rest also runs on releases.
"""
