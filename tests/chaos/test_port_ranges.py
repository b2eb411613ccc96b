"""Tests the option `--first-port` of the scenarios with real processes."""

import pytest

from chaos.live import processes
from chaos.live.regions.__main__ import main


@pytest.fixture(autouse=True)
def own_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "taken", set())
    monkeypatch.setattr(processes, "ephemeral_from", lambda: 20_000)


@pytest.mark.parametrize("port", [-1, 0, 9_999, 19_501, 70_000])
def test_a_first_port_outside_the_usable_range_is_refused(
    port: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["regions", f"--first-port={port}"])
    with pytest.raises(SystemExit):
        main()
    assert "--first-port must be from 10000 to 19500" in capsys.readouterr().err
    assert not processes.taken


def test_the_search_for_a_port_ends_when_all_are_taken() -> None:
    processes.use_only(19_500, 500)
    assert {*range(1 << 16)} - processes.taken == {*range(19_500, 20_000)}
    processes.taken.update(range(19_500, 20_000))
    with pytest.raises(OSError, match="found no 1 consecutive free ports"):
        processes.free_range(1)
