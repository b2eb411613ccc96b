"""`cluster status` shows a cluster about which the node knows little."""

from argparse import Namespace

import msgspec
import pytest

from quorate.cli.cluster.status_layout import print_status
from quorate.wire.cluster import (
    ClusterAnswer,
    FeatureLevelAnswer,
    MemberView,
    SpaceView,
    StorageView,
)

UNLIMITED = SpaceView(
    limit_bytes=None,
    used_bytes=0,
    reserved_bytes=0,
    fill_ratio=None,
    full_in_seconds=None,
    kinds={},
)


@pytest.mark.parametrize("storage", [None, StorageView(memory=UNLIMITED, disk=UNLIMITED)])
def test_members_that_are_down(storage, capsys: pytest.CaptureFixture[str]) -> None:
    answer = ClusterAnswer(
        node_id="a",
        leader_id=None,
        leader=None,
        role="follower",
        is_leader=False,
        has_quorum=False,
        ready=False,
        term=0,
        epoch=0,
        applied_index=0,
        commit_index=0,
        digest="0",
        feature_level=FeatureLevelAnswer(level=18, known=19, willing=0, raises_in_seconds=None),
        access="off",
        members=[MemberView(id="a", connected=True), MemberView(id="b"), MemberView(id="c")],
        warnings=[],
        consensus={},
        storage=storage,
    )
    print_status(msgspec.to_builtins(answer), Namespace(json=False))
    shown = capsys.readouterr().out
    assert shown.startswith("unavailable: 1 of 3 members connected; there is no leader")
    assert shown.count("down") == 2
