"""Tests a node's startup checks. A node that must not use a data folder opens nothing in it,
because opening the history would change it."""

import errno
import socket
from pathlib import Path
from unittest.mock import patch

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from cluster import Node, Settings
from cluster.consensus.log.data_folder_lock_and_checks import IDENTITY_FILE, LOCK_FILE, DataFolder
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.members.data_folder_identity import encode_identity, new_identity
from cluster.startup.preflight import NodeStartError, require_free_address
from quorate.testing import free_port


def node_in(folder: Path, store: str = "") -> Node:
    http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    backup_folder = folder / "shelf" if store else None
    return Node(
        Settings(
            http=http, listen=raft, data=folder, backup_folder=backup_folder, backup_store=store
        )
    )


async def refusal(data: Path, store: str = "") -> str:
    with pytest.raises(NodeStartError) as caught:
        await node_in(data, store).start()
    return str(caught.value)


async def test_a_folder_of_another_node_is_left_alone(tmp_path: Path) -> None:
    theirs = new_identity(bytes(16), "127.0.0.1:1", ("127.0.0.1:1", "127.0.0.1:2"))
    (tmp_path / IDENTITY_FILE).write_bytes(encode_identity(theirs))
    assert "belongs to node 127.0.0.1:1" in await refusal(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {IDENTITY_FILE, LOCK_FILE}


async def test_a_folder_in_use_is_left_alone(tmp_path: Path) -> None:
    owner = DataFolder(OS_FILES, tmp_path, "127.0.0.1:1")
    owner.open()
    assert "is in use" in await refusal(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {LOCK_FILE}
    owner.close()


@pytest.mark.real
async def test_startup_is_not_counted_as_a_stall(tmp_path: Path) -> None:
    """Otherwise the slow start would stay in the metric forever, and hide later stalls."""
    http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    watched: list[bool] = []
    node = Node(
        Settings(http=http, listen=raft, data=tmp_path),
        once_serving=lambda: watched.append(node.vitals.loop.is_watching),
    )
    async with node:
        assert watched == [False]
        assert node.vitals.loop.is_watching


class HostIsDown(MemoryFileSystem):  # type: ignore[misc]
    """A file system that connects in its constructor, like the one for sftp://, and times out."""

    cachable = False

    def __init__(self, **options: object) -> None:
        raise TimeoutError("timed out")


async def test_a_store_that_cannot_be_reached_does_not_keep_a_node_from_starting(
    tmp_path: Path,
) -> None:
    fsspec.register_implementation("down", HostIsDown, clobber=True)
    async with node_in(tmp_path, "down://host/backups") as node:
        await node.ready()


async def test_a_store_that_nothing_installed_knows_is_refused_in_one_line(tmp_path: Path) -> None:
    told = await refusal(tmp_path, "nosuch://host/backups")
    assert told.startswith("the setting backup_store cannot be used: ")
    assert "nosuch" in told and "\n" not in told
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (OSError(errno.EADDRINUSE, "in use"), "in use; stop what uses that port"),
        (OSError(errno.EADDRNOTAVAIL, "not here"), "not here; choose an address of this machine"),
        (OSError(errno.EACCES, "denied"), "denied; ports below 1024 need privileges"),
        (socket.gaierror(socket.EAI_NONAME, "unknown"), "unknown; check the host name"),
        (OSError(errno.EMFILE, "too many"), "too many; raise the limit on open files"),
        (OSError("no errno"), "no errno; correct that, or choose another address"),
    ],
)
def test_the_advice_for_an_address_fits_the_error(error: OSError, advice: str) -> None:
    with patch("socket.getaddrinfo", side_effect=error), pytest.raises(NodeStartError) as caught:
        require_free_address("127.0.0.1:1", "http")
    assert advice in str(caught.value)
    assert ("stop what uses" in str(caught.value)) == (error.errno == errno.EADDRINUSE)
