"""Records the addresses of erased work's large files, which workers then delete."""

import re
from collections.abc import Collection, Container, Iterable
from itertools import islice

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.referenced_file_scan import StateScanError, used_files
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.stored.erasures.commands import NoteCleanedStore, SettleErasedFiles
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.erasures.job_search import job_or_none
from cluster.services.store.name_prefixes import INCARNATION_DIGITS, file_prefixes_of
from quorate.wire.erasures import NotErased
from quorate.wire.large_value_store import (
    ERASED_FILES_MAX,
    ErasedFilesAnswer,
    ErasedFilesRequest,
    file_id_of,
)

REFERENCE = re.compile(rb'"\$stored"\s*:\s*"([^"\\]{1,900}/\d{1,18}-\d{1,18}-[0-9a-f]{32}\.json)"')
IN_USE = "other work uses it; workers delete it when the cluster no longer keeps that work"


def files_in(node: NodeParts, values: Iterable[bytes]) -> list[str]:
    found = (each for value in values for each in REFERENCE.findall(decrypt_payload(node, value)))
    return [each.decode(errors="replace") for each in found]


async def obstacle_of(node: NodeParts, address: str, erased: Container[int]) -> NotErased | None:
    """Returns why workers will not delete a file, as far as its name tells."""
    prefix = file_prefixes_of(node).own[:INCARNATION_DIGITS]
    if not (prefix and file_id_of(address).startswith(prefix)):
        detail = (
            "it is from another cluster, or from before a restore or split; delete it by hand, "
            'and send {"deleted": [ADDRESS]} to POST /v1/store/erased'
        )
        return NotErased(address, "file", "foreign", detail)
    writer_id = int(address.rpartition("/")[2].partition("-")[0])
    if writer_id and writer_id not in erased and await job_or_none(node, writer_id):
        return NotErased(address, "file", "shared", IN_USE)
    return None


async def still_in_use(node: NodeParts, addresses: Collection[str]) -> list[NotErased]:
    """Returns the files to which the state refers after the erasure."""
    if not addresses:
        return []
    decrypt = node.data_keys.decrypt if node.data_keys.is_on else None
    try:
        async with node.full_scan_lock:
            used = await used_files(node.raft, decrypt, {*map(file_id_of, addresses)})
    except StateScanError, OSError:
        return []  # The files stay pending, and the worker repeats this check.
    return [NotErased(a, "file", "shared", IN_USE) for a in addresses if file_id_of(a) in used]


def recorded(address: str) -> str:
    """Returns an address without its suffix. The scan for files in use would otherwise take the
    record of the erasure for a reference."""
    return address.removesuffix(".json")


def address_of(recorded_file: str) -> str:
    return f"{recorded_file}.json"


def _pending(node: NodeParts) -> Iterable[str]:
    rows = erasures(node.raft.state).awaiting_files.values()
    return (address_of(each) for row in rows for each in row.files)


async def erased_files(node: NodeParts, request: ErasedFilesRequest) -> ErasedFilesAnswer:
    prefixes = file_prefixes_of(node)
    reported = {*request.deleted, *request.shared}
    accepted = {
        each
        for each in reported.intersection(_pending(node) if reported else ())
        if not PRINCIPAL.get().tenant or prefixes.covers(file_id_of(each))
    }
    if accepted:
        deleted = [recorded(each) for each in request.deleted if each in accepted]
        shared = [recorded(each) for each in request.shared if each in accepted]
        # The stores are noted first, so that no proof lacks them.
        for store in sorted({each.rpartition("/")[0] for each in deleted}):
            await propose(node, NoteCleanedStore(store, request.versioning or "unknown"))
        await propose(node, SettleErasedFiles(deleted, shared))
    due = (
        each
        for each in _pending(node)
        if each.rpartition("/")[0] == request.store
        if prefixes.covers(file_id_of(each)) and not prefixes.may_be_of_lost_work(file_id_of(each))
    )
    return ErasedFilesAnswer([*islice(due, ERASED_FILES_MAX)])
