"""Types for the external store of large payloads and outputs. The cluster never accesses the store,
but says how to name files and which ones are still referenced."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from .base import Answer, Request, Time
from .jobs import JobId

JOBS_MAX = 1_000  # Per request.
FILES_MAX = 10_000
ERASED_FILES_MAX = 1_000

# A caller that can encrypt files sends this header. Its value is the percent-encoded queue of the
# job that it is about to submit, or else "default".
ENCRYPTS_HEADER = "X-Quorate-Encrypts"

FileId = Annotated[
    str, Meta(pattern="^[0-9a-f]{32}$(?!\n)", description="The id in the file's name.")
]


class StoreView(Answer):
    """The settings for the external store. Payloads above `payload_max_bytes` must go there. File
    names contain `mark`, which separates the files of different clusters. The caller may clean up
    files whose mark starts with `cleans`. Both are empty while the cluster has no id.

    With `encrypt`, the files of the queue in the header X-Quorate-Encrypts must be encrypted. A
    caller of an encrypted tenant that omits the header must not use the store, so its
    `payload_max_bytes` is larger than any request."""

    payload_max_bytes: int
    mark: str = ""
    cleans: str = ""
    now: Time | None = None
    kept_seconds: Annotated[
        float, Meta(description="How long finished jobs are kept. 0 means forever.")
    ] = 0.0
    encrypt: bool = False


class StoredJobsRequest(Request):
    job_ids: Annotated[list[JobId], Meta(max_length=JOBS_MAX)]


class StoredJobsAnswer(Answer):
    """`forgotten` lists the jobs of which no record remains. If the responding node's history has
    gaps, the list is empty and `complete` is false."""

    forgotten: list[str] = []
    complete: bool = True


class StoredFilesRequest(Request):
    files: Annotated[list[FileId], Meta(max_length=FILES_MAX)]


class StoredFilesAnswer(Answer):
    """`used` lists the files that must be kept: a live job, schedule or similar refers to them, or
    the caller may not clean them up."""

    used: list[str] = []


Address = Annotated[str, Meta(max_length=1_000)]
Versioning = Literal["on", "off", "unknown"]


class ErasedFilesRequest(Request):
    """`store` is the address of the caller's store. The caller has `deleted` these files of erased
    work, and has kept the `shared` files because other jobs use them. `versioning` says whether
    the store keeps old versions of deleted files, and is unknown by default."""

    store: Address = ""
    deleted: Annotated[list[Address], Meta(max_length=ERASED_FILES_MAX)] = []
    shared: Annotated[list[Address], Meta(max_length=ERASED_FILES_MAX)] = []
    versioning: Versioning | UnsetType = UNSET


class ErasedFilesAnswer(Answer):
    """`pending` has the addresses of the next files to delete from the caller's store."""

    pending: list[str] = []


def file_id_of(address: str) -> str:
    return address.removesuffix(".json").rpartition("-")[2]
