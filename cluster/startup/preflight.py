"""Checks before a node starts: its ports are free, it can get API keys, and its data folder, TLS
files and backup store are usable."""

import errno
import socket
from pathlib import Path

from cluster.backup import BackupError
from cluster.consensus import ConsensusConfig, ConsensusStartError, check_tls
from cluster.consensus.log.data_folder_lock_and_checks import IDENTITY_FILE, DataFolder
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.members.address_change import check_address, read_members
from cluster.consensus.members.data_folder_identity import decode_identity
from cluster.settings import Settings, parse_address
from cluster.settings.required_secrets import (
    missing_files_message,
    needs_stored_keys,
    no_keys_message,
)

# These name Quorate, because an embedded node's errors appear among another program's messages.
PURPOSES = {"listen": "Quorate's other nodes", "http": "Quorate's API"}


class NodeStartError(Exception):
    """The node cannot start. The one-line message names the file or port and the fix."""


def require_free_address(address: str, flag: str) -> None:
    """Raise NodeStartError if the address cannot be bound."""
    host, port = parse_address(address, flag)
    try:
        family, kind, _, _, socket_address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM
        )[0]
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(socket_address)
    except OSError as error:
        raise NodeStartError(
            f"cannot listen on {address} for {PURPOSES[flag]}: {explain_bind_error(error, flag)}"
        ) from error


def explain_bind_error(error: OSError, flag: str) -> str:
    """Return why the address in the setting `flag` cannot be bound, and what to do."""
    setting = f"with --{flag} or QUORATE_{flag.upper()}"
    if isinstance(error, socket.gaierror):
        advice = f"check the host name, or choose another address {setting}"
    elif error.errno == errno.EADDRINUSE:
        advice = f"stop what uses that port or choose another {setting}"
    elif error.errno == errno.EADDRNOTAVAIL:
        advice = f"choose an address of this machine {setting}"
    elif error.errno in (errno.EACCES, errno.EPERM):
        advice = (
            "ports below 1024 need privileges, and a security policy may forbid others: choose "
            f"another port {setting}"
        )
    elif error.errno in (errno.EMFILE, errno.ENFILE):
        advice = "raise the limit on open files"
    else:
        advice = f"correct that, or choose another address {setting}"
    return f"{error.strerror or error}; {advice}"


def prepare_folder(config: ConsensusConfig) -> None:
    """Validate the TLS files, create the data folder and check that this node may use it. Raises
    NodeStartError."""
    try:
        if config.tls is not None:
            check_tls(config.tls, config.node_id)
        config.data_dir.mkdir(parents=True, exist_ok=True)
    except ConsensusStartError as error:
        raise NodeStartError(str(error)) from error
    except OSError as error:
        raise NodeStartError(
            f"cannot create data folder {config.data_dir}: {error.strerror}"
        ) from error
    require_own_folder(config)


def require_own_folder(config: ConsensusConfig) -> None:
    """Raise NodeStartError if the folder belongs to another node or is locked.

    This runs before the history database is opened, because opening it checkpoints the write-ahead
    log that a killed node left. Consensus repeats the check later and keeps the lock.
    """
    folder = DataFolder(OS_FILES, config.data_dir, config.node_id)
    try:
        identity = folder.open()
        if identity is not None and identity.node_id != config.node_id:
            check_address(config, identity, read_members(folder, identity))
    except (ConsensusStartError, OSError) as error:
        raise NodeStartError(str(error)) from error
    finally:
        folder.close()


def owner_of(data: Path) -> str | None:
    """Return the address of the node that owns a data folder, or None if the folder is new. Raises
    NodeStartError."""
    try:
        return decode_identity((data / IDENTITY_FILE).read_bytes(), str(data)).node_id
    except FileNotFoundError:
        return None
    except ConsensusStartError as error:
        raise NodeStartError(str(error)) from error
    except OSError as error:
        raise NodeStartError(f"data folder {data} cannot be read: {error.strerror}") from error


def require_source_of_keys(settings: Settings) -> None:
    """Raise NodeStartError if a key file is missing, or if a new node could never get API keys."""
    if message := missing_files_message(settings):
        raise NodeStartError(message)
    if needs_stored_keys(settings) and owner_of(settings.data) is None:
        raise NodeStartError(no_keys_message(settings))


def require_store(address: str) -> None:
    """Raise NodeStartError if no installed package supports the backup store's URL scheme."""
    if not address:
        return
    from cluster.backup.object_store import require_supported_url

    try:
        require_supported_url(address)
    except BackupError as error:
        raise NodeStartError(f"the setting backup_store cannot be used: {error}") from error
