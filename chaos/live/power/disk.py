"""Replays the log of file operations, and rebuilds each machine's disk after a power loss.

The model gives only POSIX's guarantees: a synced file keeps its content and size, a synced folder
keeps its entries, and syncing one does not make another durable. For each loss, unsynced folder
entries reach the disk in one of two randomly chosen ways:

* `journal`: in the order of the changes, as on ext4 and XFS;
* `any`: independently of each other, as POSIX permits.
"""

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import NamedTuple

import msgspec

from chaos.live.power.contents import Change, File
from chaos.live.power.oplog import Found, How, Kind, Record


@dataclass(eq=False)
class Folder:
    """`names` are the entries that processes see. `Machine.namings` has their history."""

    names: dict[str, Node] = field(default_factory=dict)


Node = File | Folder


class Naming(NamedTuple):
    """An atomic change of folder entries. Each step is (folder, name, new target or None)."""

    steps: tuple[tuple[Folder, str, Node | None], ...]


@dataclass
class Machine:
    """One disk. A naming is durable once all of its folders have been synced after it."""

    top: Folder
    origin: dict[Folder, dict[str, Node]]  # the entries before the first naming
    namings: list[Naming] = field(default_factory=list)
    synced: dict[Folder, int] = field(default_factory=dict)

    def is_durable(self, number: int) -> bool:
        folders = {folder for folder, _, _ in self.namings[number].steps}
        return all(self.synced.get(folder, 0) > number for folder in folders)

    def names_after_power_loss(self, rng: Random, order: str) -> dict[Folder, dict[str, Node]]:
        count = len(self.namings)
        durable = [number for number in range(count) if self.is_durable(number)]
        if order == "journal":
            first = durable[-1] + 1 if durable else 0
            kept = range(rng.choice((first, count, rng.randint(first, count))))
            return self._named(kept)
        sure = set(durable)
        return self._named(n for n in range(count) if n in sure or rng.random() < 0.5)

    def _named(self, numbers: Iterable[int]) -> dict[Folder, dict[str, Node]]:
        names = {folder: dict(entries) for folder, entries in self.origin.items()}
        for number in numbers:
            for folder, name, node in self.namings[number].steps:
                entries = names.setdefault(folder, {})
                if node is None:
                    entries.pop(name, None)
                else:
                    entries[name] = node
        return names


class Disks:
    """Replays a log record by record. `write` then rebuilds a machine's disk in a folder."""

    def __init__(self) -> None:
        self._machines: dict[str, Machine] = {}
        self._nodes: dict[int, Node] = {}  # by inode
        self._syncs: dict[tuple[int, int], int] = {}  # (task, inode) -> changes before the sync

    # -- following -----------------------------------------------------------------------------

    def follow(self, record: Record, root: Path) -> None:
        """Applies one record. `root` is the folder that contains all machines' folders."""
        match record.kind:
            case Kind.IMAGE:
                self._image(msgspec.msgpack.decode(record.data, type=list[Found]))
            case Kind.WRITE | Kind.SIZE | Kind.GROW:
                file = self._nodes.get(record.inode)
                if isinstance(file, File):
                    file.changes.append(Change(record.kind, record.offset, record.data))
            case Kind.MAPPED:
                file = self._nodes.get(record.inode)
                if isinstance(file, File):
                    file.is_mapped = True
            case Kind.SYNC_BEGINS | Kind.SYNC_ENDED:
                self._sync(record)
            case _:
                names = [_parts(name, root) for name in record.data.split(b"\0")]
                self._name(record, *names)

    def _sync(self, record: Record) -> None:
        node = self._nodes.get(record.inode)
        key = record.task, record.inode
        if node is None:
            return
        machine = self._machine_of(node) if isinstance(node, Folder) else None
        if record.kind == Kind.SYNC_BEGINS:
            done = len(machine.namings) if machine else len(node.changes)  # type: ignore[union-attr]
            self._syncs[key] = done
            return
        done = self._syncs.pop(key, 0)
        if isinstance(node, File):
            node.synced = max(node.synced, done)
        elif machine:
            machine.synced[node] = max(machine.synced.get(node, 0), done)

    def _machine_of(self, folder: Folder) -> Machine | None:
        return next((m for m in self._machines.values() if folder in _folders(m.top)), None)

    def _name(self, record: Record, path: list[str], new: list[str] | None = None) -> None:
        """Applies a record that can change folder entries."""
        if record.kind == Kind.OPEN:
            self._opened(record, path)
        elif record.kind == Kind.FOLDER:
            folder = self._nodes[record.inode] = Folder()
            self._change(path, folder)
        elif record.kind == Kind.REMOVE:
            self._change(path, None)
        elif new is not None:
            node, other = self._find(path), self._find(new)
            if record.kind == Kind.LINK:
                self._change(new, node)
            elif record.how & How.EXCHANGED:
                self._change(new, node, path, other)
            else:
                self._change(new, node, path, None)

    def _opened(self, record: Record, path: list[str]) -> None:
        if record.how & How.NAMELESS:
            self._nodes[record.inode] = File()
            return
        file = self._find(path)
        if file is None or self._nodes.get(record.inode) is not file:
            file = self._nodes[record.inode] = File()
            self._change(path, file)
        elif record.how & How.TRUNCATED and isinstance(file, File):
            file.changes.append(Change(Kind.SIZE, 0))

    def _find(self, path: list[str]) -> Node | None:
        machine = self._machines.get(path[0]) if path else None
        node: Node | None = machine.top if machine else None
        for name in path[1:]:
            node = node.names.get(name) if isinstance(node, Folder) else None
        return node

    def _change(
        self,
        path: list[str],
        node: Node | None,
        other_path: list[str] | None = None,
        other: Node | None = None,
    ) -> None:
        """Atomically points `path` at `node` and, if given, `other_path` at `other`."""
        steps = []
        for place, meant in ((other_path, other), (path, node)):
            folder = self._find(place[:-1]) if place else None
            if place and isinstance(folder, Folder):
                steps.append((folder, place[-1], meant))
                if meant is None:
                    folder.names.pop(place[-1], None)
                else:
                    folder.names[place[-1]] = meant
        if steps:
            self._machines[path[0] if path else (other_path or [""])[0]].namings.append(
                Naming(tuple(steps))
            )

    def _image(self, found: list[Found]) -> None:
        """Loads a disk image, in which each folder must precede its contents."""
        nodes: dict[str, Node] = {}
        for entry in found:
            node: Node = Folder()
            if not entry.is_folder:
                changes = [Change(Kind.WRITE, 0, entry.data), Change(Kind.SIZE, entry.size)]
                node = File(changes if entry.data else changes[1:], 0)
                node.synced = len(node.changes)
            nodes[entry.path] = self._nodes[entry.inode] = node
            above, _, name = entry.path.rpartition("/")
            if above:
                folder = nodes[above]
                assert isinstance(folder, Folder)
                folder.names[name] = node
        top = nodes[found[0].path]
        assert isinstance(top, Folder)
        origin = {folder: dict(folder.names) for folder in _folders(top)}
        self._machines[found[0].path] = Machine(top, origin)

    # -- rebuilding ----------------------------------------------------------------------------

    def write(self, machine: str, into: Path, rng: Random | None = None) -> str:
        """Writes the machine's disk into a new folder: after a random power loss if `rng` is given,
        and otherwise intact. Returns how entries were persisted: `journal`, `any` or `kept`."""
        disk = self._machines[machine]
        if rng is None:
            _write(disk.top, {f: f.names for f in _folders(disk.top)}, into, None)
            return "kept"
        order = rng.choice(("journal", "any"))
        _write(disk.top, disk.names_after_power_loss(rng, order), into, rng)
        return order

    def differences(self, machine: str, folder: Path) -> list[str]:
        """Compares the real folder with the replayed log. A difference means that the recorder
        missed an operation, so no result can be trusted."""
        found = []
        told = dict(_walk(self._machines[machine].top, ""))
        real = {str(path.relative_to(folder)): path for path in folder.rglob("*")}
        found += [f"{name} is missing from model or disk" for name in sorted(set(told) ^ set(real))]
        for name in sorted(set(told) & set(real)):
            file = told[name]
            if not isinstance(file, File) or file.is_mapped:
                continue
            if file.seen().whole() != real[name].read_bytes():
                found.append(f"{name} differs between the model and the disk")
        return found


def _parts(name: bytes, root: Path) -> list[str]:
    """Splits a path below `root` into parts, the machine first. Returns [] for an empty name."""
    if not name:
        return []
    path = Path(os.path.normpath(os.fsdecode(name)))
    return list(path.relative_to(root).parts)


def _folders(top: Folder) -> Iterator[Folder]:
    yield top
    for node in top.names.values():
        if isinstance(node, Folder):
            yield from _folders(node)


def _walk(folder: Folder, prefix: str) -> Iterator[tuple[str, Node]]:
    for name, node in folder.names.items():
        yield prefix + name, node
        if isinstance(node, Folder):
            yield from _walk(node, f"{prefix}{name}/")


def _write(
    folder: Folder, names: dict[Folder, dict[str, Node]], into: Path, rng: Random | None
) -> None:
    into.mkdir(mode=0o700)
    for name, node in sorted(names.get(folder, {}).items()):
        path = into / name
        if isinstance(node, Folder):
            _write(node, names, path, rng)
            continue
        content = node.seen() if rng is None else node.after_power_loss(rng)
        with path.open("wb") as file:
            file.write(content.data)
            file.truncate(content.size)
        path.chmod(0o600)
