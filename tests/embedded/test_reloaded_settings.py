"""`quorate cluster reload` has every member read its configuration again."""

import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from region_site import Site, audited, until

from cluster.actors.settings_reloader import SettingsReloader
from cluster.history.retention.policy import DAY_MS
from cluster.main import attach_reloader
from quorate import Client, QuorateError
from quorate.errors import AccessDenied
from quorate.node import Node, Settings
from quorate.testing import free_port


@pytest.fixture(autouse=True)
def restored_log_level() -> Iterator[None]:
    level = logging.getLogger().level
    yield
    logging.getLogger().setLevel(level)


async def start_from_files(site: Site, count: int, *flags: str, **environ: str) -> list[Path]:
    """Starts nodes as `quorate node` does, and returns their configuration files."""
    addresses = sorted(f"127.0.0.1:{free_port()}" for _ in range(count))
    files = [site.folder / f"{number}.toml" for number in range(count)]
    for address, file in zip(addresses, files, strict=True):
        file.write_text("")
        argv = [f"--config={file}", f"--listen={address}", f"--peers={','.join(addresses)}"]
        argv += [f"--http=127.0.0.1:{free_port()}", f"--data={file}.data", *flags]
        node = Node(Settings.load(argv, environ))
        attach_reloader(node, argv, environ)
        site.nodes.append(node)
        await node.start()
    for node in site.nodes:
        await node.ready()
    site.client = Client([node.settings.http for node in site.nodes], retry_seconds=10)
    return files


async def test_all_members_reload_and_the_audit_log_records_it(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = await start_from_files(site, 3)
    await site.require_keys(monkeypatch)
    await site.client.submit("t")
    values = {
        "log_level": "error",
        "history_retention_days": 2,
        "history_max_mb": 64,
        "queue_jobs_max": 1,
    }
    for file in files:
        file.write_text("".join(f"{k} = {v!r}\n" for k, v in values.items()) + "heartbeat_ms = 60")
    for applied in (values, {}):
        code, answer, _ = await site.command("reload")
        outcomes = [(each["applied"], each["needs_restart"]) for each in answer["nodes"]]
        assert (code, outcomes) == (0, [(applied, ["heartbeat_ms"])] * 3)
    assert logging.getLogger().level == logging.ERROR
    for node in site.nodes:
        retention = node.history.pruner.retention
        assert (retention.default_ms, retention.budgets.history_bytes_max) == (2 * DAY_MS, 64 << 20)
        assert node.settings.heartbeat_ms == Settings().heartbeat_ms
    with pytest.raises(QuorateError) as refusal:
        await site.client.submit("t")
    assert refusal.value.code == "queue_full"
    await until(lambda: len(audited(site.nodes[0], "reload settings")) == 2)

    for options in ({"role": "operator"}, {"role": "admin", "tenant": "red"}):
        made = await site.client.transport.json("POST", "/v1/keys", {"name": "k", **options})
        async with Client(site.nodes[0].settings.http, key=made["key"]) as client:
            for path in ("/v1/cluster/reload", "/v1/cluster/reload/node"):
                with pytest.raises(AccessDenied):
                    await client.transport.json("POST", path)


async def test_an_invalid_file_and_a_stopped_member_fail_the_command(site: Site) -> None:
    files = await start_from_files(site, 3)
    files[0].write_text("history_max_mb = 64")
    files[1].write_text("history_max_mb = 64\nlog_level = 'loud'")
    await site.nodes[2].stop()
    code, answer, complaint = await site.command("reload")
    good, invalid, stopped = answer["nodes"]
    assert code == 1 and f"{invalid['id']}, {stopped['id']}" in complaint
    assert good["applied"] == {"history_max_mb": 64}
    assert "log_level = 'loud' is refused" in invalid["error"]
    assert site.nodes[1].settings.history_max_mb == 0
    assert "has not confirmed" in stopped["error"]


async def test_flags_and_variables_still_override_the_file(site: Site) -> None:
    (file,) = await start_from_files(site, 1, "--history-max-mb=64", QUORATE_LOG_LEVEL="info")
    file.write_text("history_max_mb = 32\nlog_level = 'debug'")
    (result,) = await site.client.members.reload()
    assert result.summary() == "nothing has changed"
    file.unlink()
    os.mkfifo(file)
    (result,) = await site.client.members.reload()
    assert "is not a regular file" in result.summary()


async def test_a_changed_secret_is_named_but_neither_shown_nor_used(site: Site) -> None:
    secret = site.folder / "secret"
    keys = site.folder / "keys"
    secret.write_text("o" * 20)
    keys.write_text("ab" * 32)
    flags = (f"--cluster-secret-file={secret}", f"--encryption-key-file={keys}")
    (file,) = await start_from_files(site, 1, *flags)
    secret.write_text("n" * 20)
    keys.write_text(f"{'cd' * 32}\n{'ab' * 32}")
    file.write_text("history_max_mb = 64")
    (result,) = await site.client.members.reload()
    assert result.summary() == "history_max_mb is now 64; restart the node to change cluster_secret"
    assert site.nodes[0].parts.settings.cluster_secret == "o" * 20


async def test_an_embedded_node_says_that_it_cannot_reload(site: Site) -> None:
    await site.start("eu")
    code, answer, _ = await site.command("reload")
    assert code == 1 and "restart that program" in answer["nodes"][0]["error"]


def reloader_of(file: Path, text: str, applied: list[Settings]) -> SettingsReloader:
    file.write_text(text)
    argv = [f"--config={file}"]
    return SettingsReloader(Settings.load(argv, {}), argv, {}, applied.append)


@pytest.mark.parametrize(
    "line",
    [
        "history_when_full = 'refuse'",
        "history_leaves_free_percent = 1",
        "data = 'elsewhere'",
        "advertise = '127.0.0.1:26001'",
    ],
)
async def test_the_history_settings_change_together_or_not_at_all(
    tmp_path: Path, line: str
) -> None:
    file = tmp_path / "node.toml"
    applied: list[Settings] = []
    reloader = reloader_of(file, "history_retention_rules = ['billing:*=forever']", applied)
    changes = "history_max_mb = 50\nhistory_retention_days = 1\nqueue_jobs_max = 5\n"
    held = {"history_max_mb", "history_retention_days", "history_retention_rules"}
    file.write_text(changes + line)
    for _ in range(2):
        assert held < set((await reloader.reload()).needs_restart)
    assert applied == [Settings(history_retention_rules=("billing:*=forever",), queue_jobs_max=5)]
    file.write_text(changes)
    assert set((await reloader.reload()).applied) == held


@pytest.mark.parametrize("text", ["", " \n", "# Generated from a template.\n"])
async def test_an_emptied_file_resets_nothing(tmp_path: Path, text: str) -> None:
    file = tmp_path / "node.toml"
    applied: list[Settings] = []
    reloader = reloader_of(file, "history_retention_days = 0", applied)
    file.write_text(text)
    assert "has no settings" in str((await reloader.reload()).error)
    assert (await reloader_of(file, text, applied).reload()).error is None
    assert applied == []


async def test_a_file_that_is_being_rewritten_resets_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "node.toml"
    applied: list[Settings] = []
    reloader = reloader_of(file, "history_retention_days = 0", applied)
    load = Settings.load

    def truncate_and_load(argv: list[str], environ: dict[str, str]) -> Settings:
        file.write_text("")
        return load(argv, environ)

    monkeypatch.setattr(Settings, "load", truncate_and_load)
    assert "changed while" in str((await reloader.reload()).error)
    assert applied == []
