"""Tests `quorate templates`: file formats, plans, and curl commands that can be pasted."""

import asyncio
import json
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from quorate import Client
from quorate.cli import main
from quorate.cli.command_line import build_parser
from quorate.cli.templates.commands import curl_line
from quorate.cli.templates.file_sync import file_of
from quorate.testing import local_node
from quorate.wire.templates import TemplateView

REPORT = {
    "parameters": {"day": {"type": "date"}, "pages": {"type": "integer", "default": 3}},
    "job": {"name": "report", "payload": {"day": {"$param": "day"}, "n": {"$param": "pages"}}},
}


class Ended(NamedTuple):
    code: int
    lines: list[Any]
    err: str


Typed = Callable[..., Awaitable[Ended]]


@pytest.fixture
async def typed(capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Typed]:
    async with local_node() as url:

        async def run(*argv: object) -> Ended:
            line = ["templates", *map(str, argv), "--nodes", url]
            code = await asyncio.to_thread(main, line)
            out, err = capsys.readouterr()
            return Ended(code, [json.loads(each) for each in out.splitlines()], err)

        yield run


async def test_a_folder_is_planned_and_applied(typed: Typed, tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    report.write_bytes(json.dumps(REPORT).encode("utf-16"))  # as Windows saves it
    (tmp_path / "night.yaml").write_text("schedule: {name: clean, schedule: 0 3 * * *}")
    (tmp_path / "flow.toml").write_text('[workflow]\nname = "w"\nsteps = [{id = "a", name = "t"}]')
    assert [each["does"] for each in (await typed("plan", tmp_path)).lines] == ["new"] * 3
    assert (await typed("apply", tmp_path)).code == 0
    assert (await typed("plan", tmp_path, "--exit-code")).code == 0
    report.write_text(json.dumps({**REPORT, "description": "of a day"}))
    (tmp_path / "bad.json").write_text('{"job": {"nmae": "x"}}')
    planned = await typed("plan", tmp_path)
    assert planned.code == 1
    does = {each["name"]: (each["does"], each["active_version"]) for each in planned.lines}
    assert does["report"] == ("changed", 1)
    assert does["bad"] == ("refused", 0)
    applied = await typed("apply", tmp_path, "--prune")  # The bad file does not block the others.
    assert (applied.code, "did you mean name?" in applied.err) == (1, True)
    assert {each["name"]: each.get("active_version") for each in applied.lines}["report"] == 2


async def test_prune_deletes_templates_whose_files_are_gone(typed: Typed, tmp_path: Path) -> None:
    for name in ("old", "kept"):
        (tmp_path / f"{name}.json").write_text('{"job": {"name": "t"}}')
    await typed("apply", tmp_path)
    (tmp_path / "old.json").unlink()
    assert (await typed("plan", tmp_path)).lines[0]["does"] == "same"
    single = await typed("apply", tmp_path / "kept.json", "--prune")
    assert (single.code, "for folders" in single.err) == (2, True)
    other = tmp_path / "other"
    other.mkdir()
    (other / "new.json").write_text('{"job": {"name": "t"}}')
    assert "may be the wrong one" in (await typed("apply", other, "--prune")).err
    (other / "new.json").unlink()
    done = {
        each["name"]: each["does"] for each in (await typed("apply", tmp_path, "--prune")).lines
    }
    assert done == {"kept": "same", "old": "deleted"}


async def test_apply_does_not_overwrite_a_concurrent_change(typed: Typed, tmp_path: Path) -> None:
    file, plan = tmp_path / "t.json", tmp_path / "plan.jsonl"
    for priority in (1, 2):
        file.write_text(json.dumps({"job": {"name": "t", "priority": priority}}))
        if priority == 1:
            await typed("apply", file)
    shown = (await typed("plan", file)).lines
    plan.write_text("".join(json.dumps(each) + "\n" for each in shown))
    other = tmp_path / "other.json"
    other.write_text(json.dumps({"name": "t", "job": {"name": "t", "priority": 3}}))
    assert (await typed("apply", other, "--if-version", 1)).code == 0
    assert "somebody else has changed it" in (await typed("apply", file, "--planned", plan)).err
    assert (await typed("apply", other, "--planned", plan)).code == 0  # it is as it was
    assert (await typed("apply", file, "--if-version", 1)).code == 1
    assert (await typed("rollback", "t", "--reason", "bad")).lines[0]["active_version"] == 1
    assert (await typed("diff", "t", 1, 2)).lines[0]["changes"][0]["after"] == 3
    assert (await typed("history", "t")).lines[0]["activations"][0]["reason"] == "bad"


async def test_export_and_import_round_trip(typed: Typed, tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    (first / "Größe.json").write_text(json.dumps(REPORT), encoding="utf-8")
    (first / "t.toml").write_text('job = {name = "t", priority = 5}')
    await typed("apply", first)
    assert [each["does"] for each in (await typed("export", second)).lines] == ["new", "new"]
    before = {file.name: file.read_bytes() for file in second.iterdir()}
    assert [*sorted(before)] == sorted([file_of("Größe"), "t.json"])
    assert [each["does"] for each in (await typed("export", second)).lines] == ["same", "same"]
    assert [each["does"] for each in (await typed("plan", second)).lines] == ["same", "same"]
    await typed("delete", "t")
    await typed("import", second)
    assert before == {file.name: file.read_bytes() for file in second.iterdir()}
    (first / "t.toml").write_text('job = {name = "t", priority = 9}')
    refused = await typed("export", "t", first)
    assert (refused.code, "t.toml has a different definition" in refused.err) == (1, True)


async def test_values_have_the_types_of_their_parameters(typed: Typed, tmp_path: Path) -> None:
    (tmp_path / "report.json").write_text(json.dumps(REPORT))
    await typed("apply", tmp_path)
    made = await typed("run", "report", "day=2026-12-24", "pages=7", "--dry-run")
    assert made.lines[0]["payload"] == {"day": "2026-12-24", "n": 7}
    wrong = await typed("run", "report", "day=2026-12-24", "pages=many")
    assert wrong.err == (
        "quorate: pages, a parameter of type integer of template report@1: this must be an "
        "integer\n"
    )
    assert (await typed("run", "report", "pages")).code == 2


def test_the_curl_command_is_quoted_for_a_shell() -> None:
    odd = 'O\'Neil "x" $HOME `ls`\n\\'
    view = TemplateView("a/b", parameters={"who": {"type": "string", "example": odd}})
    words = shlex.split(curl_line("http://n:1/", view, key="$QUORATE_KEY"))
    assert words[2] == "http://n:1/v1/templates/a%2Fb/submit"
    assert "Authorization: Bearer $QUORATE_KEY" in words
    assert json.loads(words[-1]) == {"parameters": {"who": odd}}


async def test_a_typo_in_a_file_gets_a_suggestion(typed: Typed, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"paramters": {}, "job": {"name": "x"}}')
    (tmp_path / "b.json").write_text('{"parameters": {"d": {"type": "dat"}}, "job": {"name": "x"}}')
    a, b = (each["error"] for each in (await typed("plan", tmp_path)).lines)
    assert "there is no field `paramters`: did you mean parameters?" in a
    assert "b.json" in b and "'dat': write one of " in b and "date, " in b


def test_options_may_stand_before_a_list() -> None:
    def parsed(line: str) -> Any:
        return build_parser().parse_args(line.split())

    args = parsed("templates run report --dry-run day=2026-12-24 --key k pages=3")
    assert (args.values, args.dry_run, args.key) == (["day=2026-12-24", "pages=3"], True, "k")
    assert parsed("jobs retry 1 --release any 2 3").ids == ["1", "2", "3"]
    with pytest.raises(SystemExit):
        parsed("templates run report --dry-run day=2026-12-24 --kye k")


@pytest.mark.real
async def test_the_curl_command_reads_the_key_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "my key's"
    file.write_text(f"qrt_0_{'ab' * 32}\n")
    monkeypatch.delenv("QUORATE_KEY", raising=False)
    monkeypatch.setenv("QUORATE_KEY_FILE", "")  # which --key-file sets
    async with local_node(access_key_file=file) as url:
        there = ["--nodes", url, "--key-file", str(file)]
        (tmp_path / "t.json").write_text(json.dumps({"job": {"name": "t"}}))
        for said in (["apply", str(tmp_path / "t.json")], ["curl", "t"]):
            assert await asyncio.to_thread(main, ["templates", *said, *there]) == 0
    line = capsys.readouterr().out.splitlines()[-1]
    shell = await asyncio.create_subprocess_exec(
        "sh", "-c", line.replace("curl -sS", "printf '%s\\n'"), stdout=asyncio.subprocess.PIPE
    )
    assert f"Bearer {file.read_text()}" in (await shell.communicate())[0].decode()


async def test_a_key_that_sees_no_payloads_exports_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with local_node() as url, Client(url) as client:
        await client.templates.set("t", job={"name": "t", "payload": "x"})
        key = (await client.access.init()).key
        async with Client(url, key=key) as admin:
            operator = (await admin.access.create("o", "operator")).key
        monkeypatch.setenv("QUORATE_KEY", operator)
        line = ["templates", "export", str(tmp_path), "--nodes", url]
        assert await asyncio.to_thread(main, line) == 2
        assert not [*tmp_path.glob("*.json")]


@pytest.mark.parametrize("rule", [None, "implicit"])
async def test_a_file_with_a_failure_edge_is_unchanged_once_it_is_applied(
    typed: Typed, tmp_path: Path, rule: str | None
) -> None:
    steps = [
        {"id": "a", "name": "t"},
        {"id": "b", "name": "t", "after": [{"step": "a", "on": "failure"}]},
    ]
    workflow = {"name": "w", "steps": steps, **({"failure_rule": rule} if rule else {})}
    (tmp_path / "flow.json").write_text(json.dumps({"workflow": workflow}))
    (tmp_path / "night.json").write_text(
        json.dumps({"schedule": {"schedule": "@daily", "workflow": workflow}})
    )
    assert (await typed("apply", tmp_path)).code == 0
    assert (await typed("plan", tmp_path, "--exit-code")).code == 0
    (shown,) = (await typed("show", "flow")).lines
    assert shown["definition"]["failure_rule"] == (rule or "declared")
