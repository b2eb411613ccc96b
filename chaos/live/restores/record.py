"""The folder that a lost cluster leaves behind, which can be checked repeatedly.

shelf*/<cluster id>/     backups and archived log, as the cluster left them
witness/shelf*/          every file that was ever in those backup folders
taken/full-....tar       manual backups
taken/copy-*/            copies of a backup folder, made while nodes wrote to it
told.json                the clients' record
"""

from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from chaos.live.clients.request_log import Told
from chaos.live.judge.history import Fault
from quorate.contrib.drill import worker_attempt_log as journal

TOLD = "told.json"


@dataclass
class Record:
    folder: Path
    told: Told = field(default_factory=Told)
    counts: Counter[str] = field(default_factory=Counter)
    faults: list[Fault] = field(default_factory=list)  # found before any restore

    @property
    def shelves(self) -> list[Path]:
        """The cluster's folders inside all backup folders and the store."""
        return sorted(path for path in self.folder.glob("shelf*/*") if path.is_dir())

    @property
    def witnesses(self) -> list[Path]:
        return sorted((self.folder / "witness").iterdir())

    @property
    def taken(self) -> Path:
        return self.folder / "taken"

    @property
    def copies(self) -> list[Path]:
        return sorted(self.taken.glob("copy-*"))

    def save(self) -> None:
        (self.folder / TOLD).write_bytes(msgspec.json.encode(self.told))


def load(folder: Path) -> Record:
    """Raises ValueError or OSError if the folder has no valid record."""
    told = msgspec.json.decode((folder / TOLD).read_bytes(), type=Told)
    told.runs = journal.read(folder / "runs")
    return Record(folder, told)
