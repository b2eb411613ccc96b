"""Submissions as bytes, with the headers that common HTTP clients send."""

import os

_OWN = "Authorization: Bearer {key}\nIdempotency-Key: {request}\nContent-Type: application/json"
HEADS = {
    "batch": f"POST /v1/jobs/batch HTTP/1.1\nHost: 127.0.0.1\n{_OWN}\nX-Quorate-Key-TTL: 380\n"
    "Content-Length: {length}",
    "curl": f"POST /v1/jobs HTTP/1.1\nHost: 127.0.0.1\nUser-Agent: curl/7.88.1\n{_OWN}\n"
    "Accept: application/json\nContent-Length: {length}",
    "fetch": f"POST /v1/jobs HTTP/1.1\nhost: 127.0.0.1\nconnection: keep-alive\n{_OWN}\n"
    "accept: */*\naccept-language: *\nsec-fetch-mode: cors\nuser-agent: node\n"
    "accept-encoding: gzip, deflate\ncontent-length: {length}",
    "httpx": "POST /v1/jobs HTTP/1.1\nHost: 127.0.0.1\nAccept: */*\n"
    "Accept-Encoding: gzip, deflate\nConnection: keep-alive\nUser-Agent: python-httpx/0.28.1\n"
    f"{_OWN}\nContent-Length: {{length}}",
}


def submission(caller: str, key: str, jobs: list[bytes]) -> bytes:
    """Return a request with a new idempotency key. Only the caller `batch` takes several jobs."""
    body = b"[%b]" % b",".join(jobs) if caller == "batch" else jobs[0]
    head = HEADS[caller].format(key=key, request=os.urandom(16).hex(), length=len(body))
    return head.replace("\n", "\r\n").encode() + b"\r\n\r\n" + body
