"""Concrete paths for the rows of the route table, and invalid queries for them."""

from collections.abc import Iterator
from itertools import product

from msgspec.structs import fields

from cluster.services.base.parameters import Query

JOB = 20_001  # The id of one of the delayed jobs that `extremes.preparation` submits.
PARAMETERS = {
    "{job_id}": str(JOB), "{schedule_id}": "costly", "{backfill_id}": "1", "{name}": "full",
    "{worker_id}": "w1", "{member_id}": "nobody:1", "{key_id}": "k1",
    "{key}": "customer", "{value}": "1", "{workflow_id}": "1", "{file}": "swagger-ui-bundle.js",
    "{secret}": "s", "{ending}": "start", "{link}": "l", "{question_id}": "1",
    "{message_id}": "1",
}  # fmt: skip
HOLDS_ON_TO = {
    "DELETE /v1/schedules/{schedule_id}",
    "DELETE /v1/calendars/{name}",
}  # These get another name, because later requests need the real objects.

LENGTH = 7_000  # about as long as a request line may be
VALUES = {
    "digits": "9" * LENGTH,
    "a long fraction": "0." + "9" * LENGTH,
    "letters": "x" * LENGTH,
    "nulls": "%00" * (LENGTH // 3),
    "bytes that are no text": "%FF" * (LENGTH // 3),
    "letters of many bytes": "%E2%82%AC" * (LENGTH // 9),
    "commas": "," * LENGTH,
    "brackets": "[" * LENGTH,
    "wildcards": "*" * 200,
    "a repeated group": "(a%2B)%2B" * 100 + "$",
}


def path_of(row: str) -> str:
    path = row.partition(" ")[2]
    for name, value in PARAMETERS.items():
        path = path.replace(name, "other" if row in HOLDS_ON_TO else value)
    return path


def odd_queries(query: type[Query]) -> Iterator[tuple[str, str]]:
    """Yield a description and a query string for each odd value of each field."""
    for field, (what, value) in product(fields(query), VALUES.items()):
        yield f"`{field.encode_name}` of {what}", f"{field.encode_name}={value}"
