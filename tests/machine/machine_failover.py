"""A failover between two copies of a state, each of which goes on with random commands."""

from random import Random

from machine_moves import KINDS, batch_of
from machine_replicas import dump
from machine_values import NUMBER_MAX, Move

from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.reducers.nodes.ids_after_restore import failover_command
from cluster.machine.state import State
from cluster.machine.stored.cells.commands import JoinCells
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.recovery.stored_items import import_commands, signal_commands, stored_items
from cluster.recovery.tail import Tail

LOST_EVENT = PublishEvent("lost", b"1", 60_000)


def random_batch(state: State, rng: Random) -> c.Batch:
    moves = [
        Move(rng.randrange(len(KINDS)), *(rng.randint(0, NUMBER_MAX) for _ in range(4)))
        for _ in range(rng.randint(1, 4))
    ]
    batch = batch_of(state, rng.randrange(8), moves)
    # A cell that joins at random never gets an admin key, which breaks an invariant.
    commands = [each for each in batch.commands if not isinstance(each, JoinCells)]
    return c.decode_batch(c.encode_entry(state.epoch, batch.now_ms, commands, state.setbacks))


def entry_of(state: State, command: c.Command) -> bytes:
    return encode_with_values((state.epoch, state.now_ms, [command], state.setbacks))


def copy_of(state: State) -> State:
    return snapshot.load(iter([dump(state)]))


def lose_batches(state: State, rng: Random, count: int) -> Tail:
    tail = Tail(copy_of(state))
    for _ in range(count):
        tail.apply(random_batch(tail.state, rng))
    return tail


def lose_and_import(state: State, seed: int) -> list[bytes]:
    """Applies a failover and the import of what it has lost, and returns the log entries."""
    tail, log = lose_batches(state, Random(seed), 10), []
    tail.apply(c.Batch(tail.state.epoch, tail.state.now_ms, [LOST_EVENT], tail.state.setbacks))
    imports = import_commands(tail, stored_items(tail, with_finished=False))
    for command in (failover_command(state, 0), *signal_commands(tail), *imports):
        log.append(entry_of(state, command))
        apply(state, c.decode_batch(log[-1]))
    return log
