"""The leader replicates its next entry while it applies the last one."""

from pathlib import Path

import pytest
from consensus_helpers import ListMachine
from stepped_simulation import Net


@pytest.mark.parametrize("count", [1, 3])
def test_the_next_entry_is_on_its_way_before_the_last_one_is_applied(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, count: int
) -> None:
    waiting, seen = [], []

    class BatchingMachine(ListMachine):
        def on_all_committed(self) -> None:
            if waiting:
                leader.core.propose(waiting.pop(), lambda outcome, result: None)
                is_sent = count == 1 or bool(net.waiting("ab"))
                seen.append((len(leader.disk.waiting), is_sent, [*self.entries]))

    monkeypatch.setattr("stepped_simulation.ListMachine", BatchingMachine)
    net = Net(monkeypatch, tmp_path, count)
    leader = net.elect("a")
    net.flow()
    waiting.append(b"second")
    leader.propose(b"first")
    assert waiting  # The first entry is not committed yet.
    net.pass_time(0.2)
    assert seen == [(1, True, [])]
    assert [node.applied for node in net.nodes.values()] == [[b"first", b"second"]] * count
