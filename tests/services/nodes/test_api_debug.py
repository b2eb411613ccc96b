"""Tests that /v1/debug reports a node's diagnostics, with size limits and without secrets."""

import json
import logging
from pathlib import Path

import msgspec
import pytest
from api_fakes import Api, ScriptedNode, serving

from cluster.services.nodes import debug
from cluster.settings import HIDDEN, Settings
from cluster.settings.file_env_and_flags import is_secret
from cluster.startup.consensus_settings import release

SECRET = 'quote" and \\ slash and ümlaut'


async def test_a_node_reports_its_diagnostics(api: Api, node: ScriptedNode) -> None:
    node.parts.vitals.queues = lambda: {"dispatcher.mailbox": 3}
    (node.settings.data / "journal").mkdir()
    (node.settings.data / "journal" / "00000001.seg").write_bytes(b"x" * 70)
    told = await api.get("/v1/debug")
    assert told["node_id"] == node.raft.node_id
    assert told["versions"]["quorate"] == release()
    assert told["versions"]["pysyncobj"] == "0.3.17"
    assert told["settings"]["heartbeat_ms"] == 75
    assert set(told["readiness"].values()) == {""}
    assert told["status"]["term"] == 1
    assert told["queues"] == {"dispatcher.mailbox": 3}
    assert told["process"]["resident_bytes"] > 1 << 20
    assert told["process"]["open_files"] > 2
    files = {file["name"]: file["bytes"] for file in told["files"]}
    assert files["journal/00000001.seg"] == 70
    assert "history.sqlite" in files
    assert any(line.startswith("MainThread: ") for line in told["threads"])
    assert told["tasks_total"] >= 1 and any(" in " in line for line in told["tasks"])


async def test_debug_works_while_leaderless_and_draining(api: Api, node: ScriptedNode) -> None:
    node.follow(None)
    node.parts.draining = True
    told = await api.get("/v1/debug")
    assert told["readiness"]["leader_known"] and told["readiness"]["not_draining"]


async def test_the_last_log_lines_are_included(api: Api, node: ScriptedNode) -> None:
    node.parts.vitals.start()
    logging.getLogger("quorate.anything").warning("something happened")
    told = await api.get("/v1/debug")
    node.parts.vitals.stop()
    assert told["log"][-1].endswith("quorate.anything something happened")


def with_every_secret() -> dict[str, str]:
    infos = msgspec.structs.fields(Settings)
    made = {info.name: f"{SECRET} {info.name}" for info in infos if is_secret(info)}
    return made | {"encryption_key": "5e" * 32}


async def test_secrets_are_redacted_in_every_field(tmp_path: Path) -> None:
    secrets = with_every_secret()
    assert "cluster_secret" in secrets
    async with serving(tmp_path, **secrets) as api:
        node = api.node
        vitals = node.parts.vitals
        vitals.start()
        for name, value in secrets.items():
            logging.getLogger("quorate.careless").warning("starting with --%s %s", name, value)
            vitals.queues = lambda value=value: {f"queue {value}": 1}  # type: ignore[misc]
            node.raft.node_id = value
            (node.settings.data / value.replace("/", "")).touch()
        answer = await api("GET", "/v1/debug")
        vitals.stop()
        told = answer.json
    shown = json.dumps(told, ensure_ascii=False)
    for name, value in secrets.items():
        assert json.dumps(value, ensure_ascii=False)[1:-1] not in shown
        assert value.encode() not in answer.raw
        assert told["settings"][name] == HIDDEN
    assert told["node_id"] == HIDDEN
    assert told["queues"] == {f"queue {HIDDEN}": 1}
    assert told["log"][-1].endswith(HIDDEN)
    assert HIDDEN in [file["name"] for file in told["files"]]


async def test_a_long_file_list_is_truncated(
    api: Api, node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(debug, "FILES_MAX", 3)
    before = len(list(node.settings.data.iterdir()))
    for number in range(10):
        (node.settings.data / f"{number}.seg").touch()
    told = await api.get("/v1/debug")
    assert len(told["files"]) == 3
    assert told["files_left_out"] == before + 10 - 3
