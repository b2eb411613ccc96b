"""A node whose disk hangs cannot win an election, and must not raise its term by trying."""

from pathlib import Path

import pytest
from stepped_simulation import Net


def test_a_node_whose_term_is_not_on_disk_does_not_campaign_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise it would ignore the next leader, whose term is lower, until its disk recovers."""
    net = Net(monkeypatch, tmp_path)
    net.elect("a")
    hung, term = net["a"], net["a"].term
    hung.core.engine.step_down()
    for _ in range(3):  # Nobody finishes the writes of `hung.disk`.
        net.now += 10
        for other in "bc":
            net[other].core.engine.rearm()
        hung.campaign()
        for pair in ("ab", "ac", "ba", "ca"):
            net.deliver(pair, len(net.waiting(pair)))
        hung.core.run()
    assert hung.term == term + 1
