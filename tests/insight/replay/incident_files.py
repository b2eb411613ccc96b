"""Reads the content of an exported incident."""

import re
import tarfile
from pathlib import Path


def content(file: Path) -> bytes:
    """Without checksums, in which any number may stand by chance."""
    with tarfile.open(file) as tar:
        whole = b"".join(part.read() for one in tar if (part := tar.extractfile(one)) is not None)
    return re.sub(rb"[0-9a-f]{64}", b"", whole)
