"""Tests the model of versioned registers, and the shapes of network partitions."""

from collections.abc import Iterable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from chaos.linearizable import Operation, check, unanswered
from chaos.live.clients.registers import ABSENT
from chaos.live.clients.request import Answer, NotApplied, Unknown
from chaos.live.clients.versions import MISMATCH, MISSING, Versions, version_model
from chaos.live.faults import STRIKES

DONE = "done"


def did(kind: str, payload: str, match: int, answer: object, at: float) -> Operation:
    return Operation(at, at + 0.5, (kind, payload, match), answer)  # type: ignore[arg-type]


def fits(*history: Operation) -> bool:
    return check(history, ABSENT, version_model).holds


STORY = (
    did("put", "a", 0, (1, "a"), 1),
    did("put", "b", 0, (2, "b"), 2),
    did("pause", "", 0, DONE, 3),
)


def test_a_schedule_has_versions() -> None:
    assert fits(
        did("patch", "a", 0, MISSING, 0),
        did("put", "a", 1, MISMATCH, 0.6),
        *STORY,
        did("put", "b", 0, (2, "b"), 4),  # a no-op
        did("patch", "c", 1, MISMATCH, 5),
        did("patch", "c", 2, (3, "c"), 6),
        did("read", "", 0, ("c", 3, True), 7),
        did("resume", "", 0, DONE, 8),
        did("read", "", 0, ("c", 3, False), 9),
        did("delete", "", 0, DONE, 10),
        did("resume", "", 0, MISSING, 11),
        did("read", "", 0, ABSENT, 12),
        did("put", "c", 0, (9, "c"), 13),  # any higher version is allowed
    )


def test_a_version_is_never_reused() -> None:
    gone = (*STORY, did("delete", "", 0, DONE, 4))
    assert fits(*gone, did("put", "c", 0, (3, "c"), 5))
    assert not fits(*gone, did("put", "c", 0, (2, "c"), 5))


def test_a_creation_without_an_answer_has_some_version() -> None:
    begun = (*STORY, did("delete", "", 0, DONE, 4), unanswered(5, ("put", "c", 0)))
    read = did("read", "", 0, ("c", 7, False), 6)
    assert fits(*begun, did("patch", "c", 1, MISMATCH, 5.5), read)
    assert fits(*begun, did("patch", "a", 7, (8, "a"), 6), did("patch", "a", 7, MISMATCH, 7))
    assert fits(*begun, did("patch", "a", 0, (8, "a"), 6), did("delete", "", 0, DONE, 7))
    assert not fits(*begun, read, did("read", "", 0, ("c", 8, False), 7))
    assert not fits(*begun, did("patch", "c", 2, (2, "c"), 6))
    assert not fits(*begun, did("read", "", 0, ("c", 2, False), 6))


@pytest.mark.parametrize(
    "lie",
    [
        [did("put", "a", 0, (1, "a"), 4)],  # a stale leader sees a no-op at version 1
        [did("patch", "a", 1, (1, "a"), 4)],
        [did("patch", "a", 2, MISMATCH, 4)],
        [did("patch", "a", 0, MISSING, 4)],
        [did("resume", "", 0, DONE, 4), did("read", "", 0, ("b", 2, True), 5)],
        [did("read", "", 0, ("a", 1, False), 4)],
        [did("put", "a", 0, (2, "a"), 4)],  # two definitions of one version
    ],
)
def test_stale_answers_of_a_deposed_leader_are_found(lie: list[Operation]) -> None:
    assert fits(*STORY)
    assert not fits(*STORY, *lie)


def test_a_change_without_an_answer_may_come_late_or_never() -> None:
    lost = unanswered(4, ("patch", "c", 2))
    assert fits(*STORY, lost, did("read", "", 0, ("b", 2, True), 5))
    assert fits(*STORY, lost, did("read", "", 0, ("c", 3, True), 5))
    assert not fits(*STORY, lost, did("read", "", 0, ("c", 2, True), 5))


class OneAnswer:
    """A node that always gives the same answer."""

    urls = ("http://node",)

    def __init__(self, answer: Answer) -> None:
        self._answer = answer
        self.asked: list[tuple[str, str, int]] = []

    async def ask(self, url: str, method: str, path: str, body: Any, **how: Any) -> Answer:
        self.asked.append((method, path, how["version"]))
        return self._answer


SHOWN = {"version": 4, "payload": "b", "paused": True}


@pytest.mark.parametrize(
    ("what", "answer", "told"),
    [
        (("put", "b", 3), Answer(200, "", SHOWN), (4, "b")),
        (("patch", "b", 3), Answer(412, "version_mismatch", None), MISMATCH),
        (("patch", "b", 0), Answer(404, "unknown_schedule", None), MISSING),
        (("patch", "b", 3), Answer(404, "unknown_schedule", None), Unknown),
        (("put", "b", 0), Answer(404, "unknown_schedule", None), Unknown),
        (("put", "b", 0), Answer(409, "conflict", None), NotApplied),
        (("read", "", 0), Answer(404, "unknown_schedule", None), ABSENT),
        (("read", "", 0), Answer(200, "", SHOWN), ("b", 4, True)),
        (("resume", "", 0), Answer(200, "", SHOWN), DONE),
    ],
)
async def test_http_responses_are_mapped_to_answers_of_the_model(
    what: tuple[str, str, int], answer: Answer, told: Any
) -> None:
    node = OneAnswer(answer)
    versions = Versions(node, 1)  # type: ignore[arg-type]
    if isinstance(told, type):
        with pytest.raises(told):
            await versions._send_for("http://node", "v1", what)
    else:
        assert await versions._send_for("http://node", "v1", what) == told
    assert node.asked[0][2] == what[2]


class Links:
    """Remembers what was cut."""

    def __init__(self) -> None:
        self.lost: set[tuple[str, str]] = set()
        self.is_healed = False

    def cut(self, links: Iterable[tuple[str, str]]) -> None:
        self.lost = set(links)

    def heal(self) -> None:
        self.is_healed = True


def hears(links: Links, names: list[str]) -> dict[str, int]:
    """Counts the nodes that each node reaches in both directions, including itself."""
    lost = links.lost
    return {
        one: 1 + sum(not {(one, o), (o, one)} & lost for o in names if o != one) for one in names
    }


@pytest.mark.parametrize(
    ("strike", "size", "of_leader", "of_others"),
    [
        (STRIKES["split_leader"], 3, 1, [2, 2]),
        (STRIKES["split_leader"], 5, 1, [4, 4, 4, 4]),
        (STRIKES["split_halves"], 3, 1, [2, 2]),
        (STRIKES["split_halves"], 5, 2, [2, 3, 3, 3]),
        (STRIKES["split_deaf"], 5, 1, [4, 4, 4, 4]),
        (STRIKES["split_mute"], 5, 1, [4, 4, 4, 4]),
        (STRIKES["split_bridge"], 3, 2, [2, 3]),
        (STRIKES["split_bridge"], 5, 3, [3, 3, 3, 5]),
        (STRIKES["split_ring"], 5, 3, [3, 3, 3, 3]),
        (STRIKES["split_one_way_ring"], 3, 1, [1, 1]),
    ],
)
async def test_each_partition_has_the_shape_of_its_name(
    strike: Any, size: int, of_leader: int, of_others: list[int]
) -> None:
    nodes = [SimpleNamespace(name=f"n{n + 1}") for n in range(size)]
    links = Links()

    async def leader() -> Any:
        return nodes[1]

    field = SimpleNamespace(
        leader=leader, cluster=SimpleNamespace(nodes=nodes), rng=Random(1), links=links
    )
    await strike(field, 0.0)
    heard = hears(links, [node.name for node in nodes])
    assert heard.pop("n2") == of_leader
    assert sorted(heard.values()) == of_others
    assert links.is_healed
