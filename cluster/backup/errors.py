"""The exception of the backup package."""

from cluster.settings import mask_url_credentials


class BackupError(Exception):
    """A backup cannot be taken, read or restored. The message names the file and the fix."""

    def __init__(self, message: str) -> None:
        super().__init__(mask_url_credentials(message))
