"""Stores in an outbox row the tenant header that a direct submission of its job would have had.

The header is the first field of the row's JSON, and the relay moves it into its request. A relay
that does not know the field sends it to the cluster, which refuses the job.
"""

import re

from ...extend import submission_headers
from ...wire.cluster import TENANT_HEADER
from ...wire.cluster_identity import SOURCE_HEADER

HEADERS = {"job_tenant": TENANT_HEADER, "source_tenant": SOURCE_HEADER}
_match_field = re.compile(r'\{"(job_tenant|source_tenant)":"([a-z0-9_*,; -]+)",').match


def with_tenant_field(job: bytes) -> bytes:
    """Adds the caller's tenant, if it may have one, to a job's JSON."""
    headers = submission_headers()
    for field, header in HEADERS.items():
        if header in headers:
            return f'{{"{field}":"{headers[header]}",'.encode() + job[1:]
    return job


def without_tenant_field(job: str) -> str:
    found = _match_field(job)
    return job if found is None else "{" + job[found.end() :]


def headers_of(job: str) -> dict[str, str]:
    """Returns the headers of the request that submits this row."""
    found = _match_field(job)
    return {} if found is None else {HEADERS[found[1]]: found[2]}


def tenant_of(job: str) -> str:
    """Returns the tenant for which a row acts, or "". Only a node knows whether it exists."""
    tenant, _, mode = headers_of(job).get(TENANT_HEADER, "").partition("; ")
    return tenant if mode == "strict" else ""
