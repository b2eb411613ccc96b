"""Runs each real test that failed twice more, alone: `python -m tests.lanes.repeats FOLDER`.

FOLDER holds the files that `pytest --results` wrote. The exit code is 0 only if both repetitions of
every failed test pass. The output then ends with those tests and their first failures.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.lanes.results import Failure, Results, read_results

REPETITIONS = 2
FAILURES_MAX = 10  # More failures than this are no coincidence, and repeating them takes too long.


def passes_alone(failure: Failure, results: Results) -> bool:
    """Runs one test in a new process. A skipped test has not passed."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "results.json")
        options = ["--hypothesis-profile=ci", f"--results={file}"]
        ended = subprocess.run(
            [results.python, "-m", "pytest", *options, failure.test],
            env=os.environ | results.environment,
            check=False,
        )
        return ended.returncode == 0 and read_results(file).passed == 1


def main(folder: Path) -> int:
    parts = [read_results(file) for file in sorted(folder.glob("*.json"))]
    failed = [(failure, results) for results in parts for failure in results.failures]
    if not failed:
        return 0
    if len(failed) > FAILURES_MAX or not all(failure.is_repeatable for failure, _ in failed):
        print("These tests failed, and none is repeated:")
        for failure, _ in failed:
            print(f"  {failure.test}")
        return 1
    for failure, results in failed:
        for number in range(1, REPETITIONS + 1):
            print(f"Repetition {number} of {REPETITIONS}: {failure.test}", flush=True)
            if not passes_alone(failure, results):
                print(f"{failure.test} failed again when it ran alone.")
                return 1
    for failure, results in failed:
        print(f"\nUNRELIABLE: {failure.test}")
        print(f"It failed once on {results.python}, and then passed twice alone. Its failure was:")
        print(failure.report)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
