"""Serves the bundled static files with gzip, an ETag and an explicit content type."""

import gzip
import hashlib
import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

CONTENT_TYPES = {
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".svg": "image/svg+xml",
}
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
SECURITY_HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
}

# A comment that has its lines to itself. A library's licence, which starts with `/*!`, is not one.
COMMENT = re.compile(rb"^ *(?:// .*|/\*\* (?:(?!\*/)(?s:.))*\*/)$", re.MULTILINE)


class CompressedFile(NamedTuple):
    """A gzip-compressed file and its ETag."""

    body: bytes
    etag: str


def _served(path: Path) -> bytes:
    """Leaves out the comments of a script, which no browser needs, and keeps its line numbers."""
    text = path.read_bytes()
    if path.suffix != ".js":
        return text
    return COMMENT.sub(lambda comment: b"\n" * comment[0].count(b"\n"), text)


@cache
def load_compressed(path: Path) -> CompressedFile:
    """Loads and compresses a file, or loads its precompressed `.gz` sibling if there is one."""
    gzip_path = path.with_name(f"{path.name}.gz")
    body = gzip_path.read_bytes() if gzip_path.exists() else gzip.compress(_served(path), mtime=0)
    return CompressedFile(body, f'"{hashlib.sha256(body).hexdigest()[:16]}"')


def file_response(request: web.Request, path: Path, headers: dict[str, str]) -> web.Response:
    """Responds with the file, or with 304 if the browser's copy is current. Browsers must always
    revalidate, so that a page never mixes old and new files after an upgrade."""
    body, etag = load_compressed(path)
    all_headers = {
        "Content-Type": CONTENT_TYPES[path.suffix],
        "Cache-Control": "no-cache",
        "ETag": etag,
        "Vary": "Accept, Accept-Encoding",
        **headers,
    }
    if request.headers.get("If-None-Match") == etag:
        return web.Response(status=304, headers=all_headers)
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        return web.Response(body=body, headers={**all_headers, "Content-Encoding": "gzip"})
    return web.Response(body=gzip.decompress(body), headers=all_headers)
