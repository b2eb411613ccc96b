"""Shards: the cell of a value, and the routes that read and change the shard map.

Nodes, clients and outbox relays must agree on `bucket_of`, so its result can never change.
"""

from hashlib import sha256
from typing import Annotated

from msgspec import Meta

from .api_keys import TenantName
from .base import Answer, Request, Time, choice
from .key_paths import as_label
from .parsing.job_fields import PrintableLabel

BUCKETS = 1_024
# A node sets this header on the answer to a request that it has forwarded to the job's shard.
FORWARDED_HEADER = "X-Quorate-Shard"
# The client of a sharded application sends its shard key, so that a node refuses to answer for only
# one cell, and knows that the client divides its batches.
SHARD_KEY_HEADER = "X-Quorate-Shard-Key"
# The cells that an answer does not cover, if the request has not chosen a cell.
OMITTED_CELLS_HEADER = "X-Quorate-Omitted-Cells"
# The error of an outbox batch whose jobs live in another cell. Such a batch is never forwarded.
OTHER_CELL = "other_cell"
# The name of an outbox batch for one cell is the relay's name, this mark and the cell's number.
BATCH_CELL_MARK = "-cell"


def bucket_of(value: str) -> int:
    return int.from_bytes(sha256(value.encode(errors="replace")).digest()[:4]) % BUCKETS


def value_in_unique_key(unique_key: str) -> str:
    """Spells the key's last part as the job's value is spelled."""
    return as_label(unique_key.rpartition("/")[2])


def cell_number_in(batch: str) -> int | None:
    """Returns the number of the cell for which an outbox relay has named a batch, if any."""
    relay, _, number = batch.rpartition(".")[0].partition(BATCH_CELL_MARK)
    is_for_cell = len(relay) == 32 and len(number) <= 3 and number.isascii() and number.isdecimal()
    return int(number) if is_for_cell else None


class ShardCellView(Answer):
    """A cell of the shard map. The ids that it issues, shifted right by 44 bits, give its `number`.
    If it `was_split`, another cell may hold some of those ids."""

    name: str
    number: int = 0
    nodes: tuple[str, ...] = ()
    buckets: int = 0
    was_split: bool = False


class ShardMapView(Answer):
    """The shard map. `key` is null if there is none. `buckets` has a position in `cells` for each
    of the 1,024 buckets. For a tenant's API key, `covers_caller` is false and the map is empty."""

    key: str | None = None
    version: int = 0
    cells: tuple[ShardCellView, ...] = ()
    buckets: tuple[int, ...] = ()
    covers_caller: bool = True


class TaskPlacementView(Answer):
    """Where the jobs of a task live: in the cell of their value, in `home`, or where they would
    live without shards. `paths` lead to the value in a payload. Shards never affect the work
    of a tenant."""

    placement: Annotated[str, choice("sharded", "home", "unaffected")] = "unaffected"
    paths: list[list[str]] = []
    is_of_tenant: bool = False


class ShardMapRequest(Request):
    """The shard key, and the cells among which its values are divided."""

    key: PrintableLabel
    cells: Annotated[list[TenantName], Meta(min_length=1, max_length=64)]
    accept: Annotated[
        list[PrintableLabel],
        Meta(max_length=10_000, description="The tasks whose stored work may stay in its cell."),
    ] = []


class StoredWorkView(Answer):
    """The stored work of a sharded task. `stranded` counts the unfinished jobs with a unique key
    that the change would make unreachable by that key. `kept_keys` counts the keys of finished jobs
    whose values would move, and the last of them expires at `kept_until`."""

    task: str
    unfinished_jobs: int = 0
    dead_letters: int = 0
    kept_keys: int = 0
    stranded: int = 0
    kept_until: Time | None = None

    @property
    def description(self) -> str:
        counts = {
            "unfinished job": self.unfinished_jobs,
            "dead letter": self.dead_letters,
            "kept unique key": self.kept_keys,
        }
        parts = [f"{count:,} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count]
        text = f"The task {self.task} has {', '.join(parts)}"
        if self.kept_until is None:
            return text
        until = f"{self.kept_until:%Y-%m-%d %H:%M:%S} UTC"
        return f"{text}. Until {until}, a repeat of a kept key can run a second time"


class ShardChangeView(Answer):
    """The result of storing a shard map. `moved_buckets` counts the buckets that have another cell
    now, and `tasks` names the sharded tasks."""

    map: ShardMapView
    moved_buckets: int = 0
    tasks: tuple[str, ...] = ()
    stored_work: tuple[StoredWorkView, ...] = ()
    warnings: tuple[str, ...] = ()
