"""Chooses restore points, backups and log folders for a lost cluster, from the seed."""

import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

from chaos.live.restores.backup_archive import LOG, Truth, fulls
from chaos.live.restores.record import Record
from chaos.live.restores.restored import Case

NEAR_MS = 20


def cases(record: Record, truth: Truth, folder: Path, rng: Random) -> Iterator[Case]:
    """Yields cases endlessly. The first ones are each backup, alone and with the complete log."""
    everything = joined(record.witnesses, folder / "everything")
    backups = [*fulls(everything), *fulls(record.taken)]
    for backup in backups:
        yield Case(backup)
        yield Case(backup, everything)
    logs = [everything, *record.witnesses, *record.copies, *record.shelves]
    logs = [log for log in logs if any(map(is_log, log.iterdir()))]
    while True:
        log = rng.choice(logs)
        thin = folder / "thinned"
        if rng.random() < 0.4:
            log = thinned(log, thin, rng)
        backup = rng.choice(fulls(log) or backups)
        case = aimed(backup, log, truth, record, rng)
        yield replace(case, by_address=log.parent.name == "shelf-store" and rng.random() < 0.5)
        shutil.rmtree(thin, ignore_errors=True)


def aimed(backup: Path, log: Path, truth: Truth, record: Record, rng: Random) -> Case:
    """Chooses a restore target, preferring points near a submission or a log file's start."""
    indexes = sorted(truth.times_ms)
    edges = [int(path.name.split("-")[1]) for path in log.iterdir() if is_log(path)]
    index = rng.choice((rng.choice(indexes), rng.choice(edges) + rng.randint(-2, 2)))
    match rng.randrange(5):
        case 0:
            return Case(backup, log)
        case 1 | 2:
            return Case(backup, log, to_index=max(1, index))
        case 3:
            at_ms = truth.times_ms.get(index, truth.times_ms[indexes[-1]])
        case _:
            at_ms = rng.choice(record.told.submissions).window.sent
    return Case(backup, log, to_ms=at_ms + rng.randint(-NEAR_MS, NEAR_MS))


def joined(folders: list[Path], into: Path) -> Path:
    """Links the files of all nodes into one folder."""
    into.mkdir(exist_ok=True)
    for folder in folders:
        for path in folder.iterdir():
            if not (into / path.name).exists():
                os.link(path, into / path.name)
    return into


def thinned(log: Path, into: Path, rng: Random) -> Path:
    """Makes an incomplete copy of a log folder, with missing files and maybe a truncated one."""
    into.mkdir()
    share, logs = rng.choice((0.5, 0.9)), [path for path in log.iterdir() if is_log(path)]
    torn = rng.choice(sorted(logs))
    for path in sorted(log.iterdir()):
        if path == torn or rng.random() < share:
            shutil.copyfile(path, into / path.name)
    if rng.random() < 0.3:
        os.truncate(into / torn.name, rng.randint(0, torn.stat().st_size))
    return into


def is_log(path: Path) -> bool:
    return LOG.fullmatch(path.name) is not None
