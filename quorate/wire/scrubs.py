"""The status of scrubs, which remove the bytes of erased data from the nodes' disks."""

from typing import Annotated

from .base import Answer, Time, choice


class MemberScrub(Answer):
    """One member's data folder has no data of the erasures up to `clean_to`, which is None if the
    member does not answer. It was scrubbed after the requests up to `requests_clean_to`, and that
    scrub ended at `clean_at`. `activity` says what its scrub does or waits for."""

    id: str
    clean_to: int | None
    activity: str
    requests_clean_to: int | None = None
    clean_at: Time | None = None


class StoreScrub(Answer):
    """A store of large files. `clean_at` is when its last erased file was reported as deleted, and
    null while files are pending. Unless `versioning` is off, the store may keep old versions of
    deleted files. A tenant's key does not see the `address`."""

    address: str | None = None
    versioning: Annotated[str, choice("on", "off", "unknown")] = "unknown"
    pending_files: int = 0
    clean_at: Time | None = None


class ErasureTime(Answer):
    number: int
    requested_at: Time | None = None


class ScrubStatus(Answer):
    """`clean_to` is the last erasure whose data has left all members and the large files that
    the erasures list. Files that no job refers to are left to the workers' sweep.

    `last_request` counts the requests to erase, including those that matched nothing. `clean_at` is
    when the last member or store became clean, and null while one is not. `erasures` has the last
    1,000 erasures that the API key may see."""

    last_erasure: int
    clean_to: int
    large_files_clean_to: int
    members: list[MemberScrub]
    last_request: int = 0
    last_request_at: Time | None = None
    requests_clean_to: int = 0
    clean_at: Time | None = None
    stores: list[StoreScrub] = []
    erasures: list[ErasureTime] = []

    def places(self) -> list[MemberScrub]:
        """Returns the members, followed by a row for the large files."""
        activity = "no listed file is pending"
        clean_at = max((each.clean_at for each in self.stores if each.clean_at), default=None)
        if self.large_files_clean_to < self.last_erasure:
            clean_at = None
            activity = (
                "waiting for a worker to delete them, or for you: see `quorate jobs erasures`"
            )
        files = MemberScrub(
            "large files", self.large_files_clean_to, activity, self.last_request, clean_at
        )
        return [*self.members, files]
