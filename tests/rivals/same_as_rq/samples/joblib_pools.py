"""joblib keeps its pool of processes for later calls."""

import math
from pathlib import Path

from joblib import Memory, Parallel, delayed, parallel_config

from ..declaration import sample

parallel_config(n_jobs=2)


def score(folder: str, number: int) -> int:
    with Path(folder, "computed.txt").open("a") as file:
        print(number, file=file)
    return number * number


@sample()
def compute_in_processes(folder: str) -> list[int]:
    return Parallel(n_jobs=2)(delayed(math.factorial)(number) for number in range(8))


@sample()
def cache_on_disk(folder: str) -> list[int]:
    cached = Memory(Path(folder, ".cache"), verbose=0).cache(score)
    return [cached(folder, number) for number in (3, 4, 3)]


@sample(differs={"threads": "joblib's `parallel_config`, does not apply"})
def use_the_configuration_of_the_import(folder: str) -> int:
    return Parallel().n_jobs
