"""Reads the sources of an import, detects the format of each from its content, and calls the
importer for that format."""

import os
import re
import shutil
import socket
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from ....errors import QuorateError
from ....extend import UsageError, mask_urls
from ....wire.parsing.cron.zones import load_zone
from ....wire.parsing.text_encodings import ENCODING_FLAG_REMEDY, decode_text
from .. import apscheduler, crontab, dkron, kubernetes
from .. import yaml_documents as documents
from ..import_plan import ImportEntry

STANDARD_INPUT = "standard input"
SQLITE_MAGIC = b"SQLite format 3\0"
JOBS = "apscheduler_jobs"
ZONEINFO = "zoneinfo/"
_YAML = re.compile(r"""^[ -]*["']?(apiVersion|kind|items)["']?[ \t]*:""", re.MULTILINE)
_SYSTEMD = re.compile(r"^\[(Unit|Timer|Service)\]\s*$", re.MULTILINE)
# Where the crontabs of users are installed, also in a copy of the file system.
_SPOOL = re.compile(r"/(spool/cron|var/cron/tabs|var/at/tabs|etc/crontabs)/")


class SourceReadResult(NamedTuple):
    """The entries that were read from one source.

    `assumptions` tells the user what the reader assumed, such as the time zone. If `may_be_empty`
    is true, a source without entries is not an error.
    """

    entries: Sequence[ImportEntry]
    assumptions: str
    may_be_empty: bool = False


def of_text(args: Namespace, place: str, text: str) -> SourceReadResult:
    """Detects the format of a text, and reads its entries. Raises UsageError for an unknown
    format.
    """
    if text.lstrip().startswith(("```", "//")):
        raise UsageError(f"{place} starts with a Markdown fence or a // comment: remove that line")
    if (unit := _SYSTEMD.search(text)) and not _YAML.search(text):
        line = text.count("\n", 0, unit.start()) + 1
        raise UsageError(
            f"{place}, line {line}: systemd units cannot be imported: create the schedule with "
            "`quorate schedules apply`"
        )
    if not documents.is_json(text) and not _YAML.search(text):
        return _read_crontab(args, place, text)
    zone = args.timezone or "UTC"
    note = f"entries without a time zone use {zone} (--timezone)"
    cronjobs = partial(kubernetes.read, timezone=zone, on_worker=args.run_on == "worker")
    try:
        if not documents.is_json(text):
            return SourceReadResult(cronjobs(documents.yaml_documents(text)), note)
        parsed = documents.json_documents(text)
        if kubernetes.is_kubernetes(parsed):
            return SourceReadResult(cronjobs(parsed), note)
        if dkron.is_dkron(parsed):
            return SourceReadResult(dkron.read(parsed, timezone=zone), note)
        value = parsed[0].value
        if isinstance(value, dict) and "scheduler_version" in value:
            return SourceReadResult(apscheduler.read_export(text), "jobs of APScheduler")
    except (KeyError, RecursionError, TypeError, ValueError) as error:
        raise UsageError(f"the schedules in {place} cannot be read: {error}") from error
    raise UsageError(
        f"{place} is JSON, but not an export of Kubernetes, Dkron or APScheduler. "
        "For Quorate's own schedules, use `quorate schedules apply --file`"
    )


def _read_crontab(args: Namespace, location: str, text: str) -> SourceReadResult:
    zone, zone_source = (args.timezone, "--timezone") if args.timezone else machine_zone()
    has_user_column = _has_user_column(args, location, text)
    entries = crontab.read(
        text, timezone=zone, users=has_user_column, as_worker=bool(args.any_user)
    )
    column = "a user before each command" if has_user_column else "no user column"
    note = f"times are in {zone} ({zone_source}); {column} (--user-column)"
    return SourceReadResult(entries, note, may_be_empty=True)


def _has_user_column(args: Namespace, location: str, text: str) -> bool:
    if args.user_column is not None:
        return bool(args.user_column == "yes")
    if location != STANDARD_INPUT:
        path = Path(location).absolute()
        if str(path) == "/etc/crontab" or path.parent.name == "cron.d":
            return True
        if _SPOOL.search(path.as_posix()):
            return False
    try:
        return crontab.has_user_column(text, frozenset(_local_users()))
    except ValueError as error:
        raise UsageError(
            f"cannot tell whether the crontab has a user column: {location}, {error}"
        ) from error


def _local_users() -> Iterator[str]:
    """Yields the users of this machine whose names are not also programs."""
    try:
        import pwd
    except ImportError:
        return
    for each in pwd.getpwall():
        if shutil.which(each.pw_name) is None:
            yield each.pw_name


def machine_zone() -> tuple[str, str]:
    """Returns the time zone of this machine's cron, and the setting that it comes from."""
    zone_by_setting: dict[str, str] = {}
    _, is_zone, zone = os.path.realpath("/etc/localtime").partition(ZONEINFO)
    if is_zone:
        zone_by_setting["/etc/localtime"] = zone.removeprefix("posix/")
    if tz_variable := os.environ.get("TZ", "").removeprefix(":"):
        zone_by_setting["TZ"] = tz_variable.rpartition(ZONEINFO)[2]
    if not zone_by_setting and (file := Path("/etc/timezone")).is_file():
        zone_by_setting["/etc/timezone"] = file.read_text().strip()
    if not zone_by_setting and not Path("/etc/localtime").exists():
        return "UTC", "this machine has no time zone set"
    names = {
        re.sub(r"^(Etc/)?(UTC|UCT|Zulu|Universal)$", "UTC", zone)
        for zone in zone_by_setting.values()
    }
    if len(names) != 1:
        settings = " but ".join(
            f"{setting} says {zone}" for setting, zone in zone_by_setting.items()
        )
        raise UsageError(
            "this machine's time zone, which the import uses for a crontab, is unclear "
            f"({settings or '/etc/localtime has no name'}): pass it, for example --timezone "
            "Europe/Berlin"
        )
    return names.pop(), " and ".join(zone_by_setting)


def of_sqlite(path: Path) -> SourceReadResult:
    """Reads the jobs of APScheduler in a SQLite database."""
    import sqlite3

    uri = f"file:{quote(str(path.absolute()))}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True)) as connection:
        return _read_table(str(path), connection)


def of_database(address: str) -> tuple[str, SourceReadResult]:
    """Returns the URL without its password, and the entries in the database."""
    from ...outbox.database_drivers import database_at

    try:
        database = database_at(address)
        connection = database.connect()
    except (QuorateError, ValueError) as error:
        raise UsageError(str(error)) from error
    except Exception as error:  # The driver is optional, so its exceptions cannot be named.
        raise UsageError(f"cannot open the database {mask_urls(address)}: {error}") from error
    with closing(connection):
        return database.shown, _read_table(database.shown, connection)


def _read_table(location: str, connection: Any) -> SourceReadResult:
    """Reads the table in which APScheduler stores its jobs."""
    cursor = connection.cursor()
    try:
        cursor.execute(f"SELECT job_state FROM {JOBS} ORDER BY id")
        rows = cursor.fetchall()
    except Exception as error:  # The driver is optional, so its exceptions cannot be named.
        reason = str(error).partition("\n")[0]
        raise UsageError(
            f"the database {location} has no readable table of APScheduler ({JOBS}: {reason})"
        ) from error
    try:
        states = [bytes(state) for (state,) in rows]
        return SourceReadResult(apscheduler.read_rows(states), f"table {JOBS}")
    except (KeyError, TypeError, ValueError) as error:
        raise UsageError(f"the table {JOBS} in {location} cannot be read: {error}") from error


def of_program(spec: str) -> SourceReadResult:
    """Reads the APScheduler scheduler at `module:name`."""
    from ....extend import load_module

    module, name = load_module(spec)
    target = getattr(module, name, None)
    if type(target).__module__.startswith("quorate."):
        raise UsageError(
            f"{spec} is a Quorate app and needs no import: its workers store its schedules when "
            "they start"
        )
    if hasattr(target, "get_jobs"):
        return SourceReadResult(apscheduler.from_scheduler(target), "jobs of APScheduler")
    raise UsageError(f"{spec} is not an APScheduler scheduler")


# -- source arguments ------------------------------------------------------------------------------
# Reads the arguments of `quorate schedules import` as sources: files, directories, standard input,
# databases, and objects in Python programs.

# Cron ignores files in cron.d with a dot in their name, such as backups and *.dpkg-old.
_READ_BY_CRON = re.compile(r"[\w-]+|[\w.-]+\.(ya?ml|json)", re.ASCII)
_PROGRAM = re.compile(r"[^\W\d][\w.]*:\w*")


class SourcePart(NamedTuple):
    """One file, database or program, with its entries."""

    place: str
    entries: Sequence[ImportEntry]


class ImportSource(NamedTuple):
    """The parts that are imported together under one name. `assumptions` lists the assumptions
    made."""

    name: str
    parts: Sequence[SourcePart]
    assumptions: Sequence[str]


def read_import_sources(args: Namespace) -> list[ImportSource]:
    """Reads every source on the command line. Raises UsageError."""
    try:
        load_zone(args.timezone or "UTC")
    except ValueError as error:
        raise UsageError(f"the value of --timezone is invalid: {error}") from error
    all_sources = [_read_source(args, place) for place in args.files]
    if args.source is None:
        return all_sources
    parts = [part for source in all_sources for part in source.parts]
    notes = dict.fromkeys(line for source in all_sources for line in source.assumptions)
    return [ImportSource(args.source, parts, list(notes))]


def _read_source(args: Namespace, location: str) -> ImportSource:
    if location == "-":
        if args.source is None and not args.dry_run:
            raise UsageError(
                "standard input has no name by which the next import could find its schedules: "
                "give it one, for example --source web1"
            )
        read = _read_text(args, STANDARD_INPUT, sys.stdin.buffer.read())
        return _build_source(STANDARD_INPUT, [(STANDARD_INPUT, read)])
    path = Path(location)
    if "://" in location:
        masked_url, read = of_database(location)
        return _build_source(masked_url, [(masked_url, read)])
    if _PROGRAM.fullmatch(location) and not path.exists():
        return _build_source(location, [(location, of_program(location))])
    name = f"{socket.gethostname()}:{path.absolute().resolve()}"
    try:
        if not path.is_dir():
            return _build_source(name, [(location, _read_file(args, path))])
        files, ignored = _files_of(path)
        notes = [f"ignored, as cron ignores them: {', '.join(ignored)}"] if ignored else []
        return _build_source(name, [(str(file), _read_file(args, file)) for file in files], notes)
    except OSError as error:
        raise UsageError(
            f"cannot read the schedules in {location}: {error.strerror or error}"
        ) from error


def _build_source(
    name: str, reads: Sequence[tuple[str, SourceReadResult]], notes: Sequence[str] = ()
) -> ImportSource:
    if not any(read.entries or read.may_be_empty for _, read in reads):
        raise UsageError(
            f"{name} has no schedules, so nothing was changed: is it the right source?"
        )
    parts = [SourcePart(location, read.entries) for location, read in reads]
    return ImportSource(
        name, parts, [*dict.fromkeys(read.assumptions for _, read in reads), *notes]
    )


def _files_of(folder: Path) -> tuple[list[Path], list[str]]:
    files = sorted(path for path in folder.iterdir() if path.is_file())
    cron_files = [path for path in files if _READ_BY_CRON.fullmatch(path.name)]
    if not cron_files:
        raise UsageError(f"{folder} has no file that cron would read: name the files explicitly")
    return cron_files, [
        path.name for path in files if path not in cron_files and path.name != ".placeholder"
    ]


def _read_file(args: Namespace, path: Path) -> SourceReadResult:
    raw = path.read_bytes()
    return of_sqlite(path) if raw.startswith(SQLITE_MAGIC) else _read_text(args, str(path), raw)


def _read_text(args: Namespace, location: str, raw: bytes) -> SourceReadResult:
    try:
        text = decode_text(raw, args.encoding or "", ENCODING_FLAG_REMEDY)
    except ValueError as error:
        raise UsageError(f"cannot decode the schedules in {location}: {error}") from error
    if not text.strip():
        raise UsageError(f"{location} is empty, so nothing was changed: is it the right file?")
    return of_text(args, location, text if "\n" in text else text.replace("\r", "\n"))
