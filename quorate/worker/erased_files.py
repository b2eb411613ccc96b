"""Deletes the large files of erased jobs, and tells the cluster when they are gone.

As in a sweep, a file stays while the cluster keeps a job that has written or used it, or while the
state refers to it.
"""

import asyncio
import logging
import random
from collections.abc import Collection, Sequence
from functools import partial

import msgspec

from ..clients.large_outputs import LargeOutputStore, StoredName, parse_file_name
from ..clients.resources.locks import Locks
from ..clients.response_types import read
from ..clients.transport import Transport
from ..errors import Conflict, QuorateError, Unavailable
from ..utils.minimal_thread_pool import run_in_thread
from ..wire import large_value_store as wire

logger = logging.getLogger("quorate.worker")

EVERY_SECONDS = 60.0
LOCK_SECONDS = 600.0  # After a failure the lock stays, so this is also the pause before a retry.


class ErasedFileRemover:
    """Deletes erased files on behalf of one worker."""

    def __init__(self, transport: Transport, outputs: LargeOutputStore) -> None:
        self._transport = transport
        self._locks = Locks(transport)
        self._outputs = outputs

    async def run(self) -> None:
        """Asks for erased files at intervals until it is cancelled."""
        while True:
            await asyncio.sleep(EVERY_SECONDS * random.uniform(0.5, 1.0))
            try:
                await self.remove_pending()
            except Conflict:  # It is another worker's turn.
                continue
            except (QuorateError, OSError) as error:
                logger.warning("the large files of erased jobs could not be deleted: %s", error)

    async def remove_pending(self) -> None:
        """Raises Conflict if another worker is deleting the same files."""
        try:
            addresses = await self._report([], [])
        except Unavailable:
            return
        while addresses:
            lock_name = f"erased-files-{wire.file_id_of(addresses[0])}"
            owner = f"erasure {random.getrandbits(64):016x}"
            await self._locks.acquire(lock_name, owner, ttl=LOCK_SECONDS)
            kept, refused = await self._remove({*map(wire.file_id_of, addresses)})
            staying = kept | refused
            deleted = [each for each in addresses if wire.file_id_of(each) not in staying]
            shared = [each for each in addresses if wire.file_id_of(each) in kept]
            addresses = await self._report(deleted, shared)
            if refused:
                raise QuorateError(
                    f"{self._outputs.public_address} still has {len(refused)} of them, which stay "
                    "pending; check the permission to delete"
                )
            await self._locks.release(lock_name, owner)

    async def _report(self, deleted: list[str], shared: list[str]) -> list[str]:
        """Returns the addresses of the next files to delete."""
        body = wire.ErasedFilesRequest(self._outputs.public_address, deleted, shared)
        if deleted:
            versioning = await run_in_thread(self._outputs.versioning)
            if versioning == "on":
                logger.warning(
                    "%s has versioning, so the deleted files of erased jobs stay readable as old "
                    "versions. Add a lifecycle rule that expires noncurrent versions",
                    self._outputs.public_address,
                )
            body = msgspec.structs.replace(body, versioning=versioning)
        return (await self._post("erased", body, wire.ErasedFilesAnswer)).pending

    async def _remove(self, file_ids: Collection[str]) -> tuple[set[str], set[str]]:
        """Deletes these files with their marks. Returns the ids of the files that others use, and
        of the other files that the store still lists."""
        names = await run_in_thread(partial(self._names_of, file_ids))
        known_jobs = await self._known(sorted({each.job for each in names.values()} - {0}))
        kept = {each.file_id for each in names.values() if each.job in known_jobs}
        body = wire.StoredFilesRequest([*file_ids])
        kept.update((await self._post("files", body, wire.StoredFilesAnswer)).used)
        if unused := [name for name, stored in names.items() if stored.file_id not in kept]:
            await run_in_thread(partial(self._outputs.remove, unused))
            names = await run_in_thread(partial(self._names_of, file_ids))
        return kept, {each.file_id for each in names.values()} - kept

    def _names_of(self, file_ids: Collection[str]) -> dict[str, StoredName]:
        parsed = ((name, parse_file_name(name)) for name in self._outputs.names(must_exist=True))
        return {name: stored for name, stored in parsed if stored and stored.file_id in file_ids}

    async def _known(self, job_ids: Sequence[int]) -> set[int]:
        """Returns the jobs that the cluster still keeps."""
        known = set(job_ids)
        for start in range(0, len(job_ids), wire.JOBS_MAX):
            body = wire.StoredJobsRequest([*map(str, job_ids[start : start + wire.JOBS_MAX])])
            answer = await self._post("jobs", body, wire.StoredJobsAnswer)
            if not answer.complete:
                raise QuorateError("the cluster is still fetching its history")
            known.difference_update(map(int, answer.forgotten))
        return known

    async def _post[T](self, path: str, body: object, response_type: type[T]) -> T:
        raw = msgspec.json.encode(body)
        answer = await self._transport.request("POST", f"/v1/store/{path}", raw, answer_seconds=300)
        return read(answer.body, response_type)
