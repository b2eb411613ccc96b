"""Tests that the manual's commands, settings, log lines, problem codes and metrics exist."""

import ast
import re
import shlex
from functools import cache
from pathlib import Path

import pytest

from cluster.api.http.errors import KINDS
from cluster.services.problems.kinds import KINDS as PROBLEM_KINDS
from cluster.settings import Settings, SettingsError
from quorate.cli.command_line import build_parser
from quorate.testing import local_node

ROOT = Path(__file__).parents[2]
RUNBOOKS = ROOT / "docs" / "run" / "runbooks.md"
# The rules that belong to a guide have the name of that guide.
RULES = [
    page
    for page in ROOT.glob("docs/reference/*.md")
    if any((ROOT / "docs" / part / page.name).exists() for part in ("run", "use"))
]
PAGES = [
    ROOT / "README.md",
    *sorted((ROOT / "docs" / "use").glob("*.md")),
    # test_tutorials.py really runs the commands of single-node.md.
    *sorted(page for page in (ROOT / "docs" / "run").rglob("*.md") if page.stem != "single-node"),
    *sorted(RULES),
]
# The path of the node's settings file in the manual, and an example file to use in its place.
CONFIG, EXAMPLE = "/etc/quorate/node.toml", str(ROOT / "config" / "production.toml")
# Matches the rows of the table of symptoms that quote the log or stderr.
SAID = re.compile(r"^\| (?:log|stderr) \| (.*) \| \[", re.MULTILINE)
QUOTED = re.compile(r"`([^`]+)`")
METRIC = re.compile(r"`((?:quorate|clock|queue|job|jobs|schedule|workers|raft)_[a-z_]+)`")
NO_METRICS = {*Settings.__struct_fields__, *KINDS, "schedule_id", "queue_paused", "queue_limit"}
NO_METRICS |= {"workers_lost"}  # A kind of alert.
NO_METRICS |= {"job_count", "job_ids"}  # Fields of an erasure.
# Only nodes with TLS, a folder for backups or an access log have these.
SOME_NODES = {
    "quorate_standby_lease_expired",
    *("quorate_cell_ready", "quorate_cell_directory_age_seconds"),
    *("quorate_cell_forwarded_requests", "quorate_raft_tls_days_left"),
    "quorate_access_log_dropped",
    "quorate_backup_place_refused",
    "quorate_http_tls_days_left",
}
CONCERNS_NODES = re.compile(r"^export |node\.py|^quorate node| -- ")
SERVERS = (["python", "node.py"], ["quorate", "node"])


def shell(page: str) -> list[str]:
    """Returns the lines of all shell blocks, with continuation lines joined."""
    blocks = re.findall(r"^ *```sh\n(.*?)```", page, re.DOTALL | re.MULTILINE)
    whole = [re.sub(r"\\\n\s*", "", block) for block in blocks]
    return [line.strip() for block in whole for line in block.splitlines()]


def commands(page: str) -> list[str]:
    """Returns the `quorate` commands in shell blocks and inline code. `refused_flags` checks
    `quorate node` instead."""
    spoken = QUOTED.findall(re.sub(r"```.*?```", "", page, flags=re.DOTALL))
    found = [line for line in [*shell(page), *spoken] if line.startswith("quorate ")]
    return [line for line in found if not re.search(r"^quorate node|--help$", line)]


def refused_flags(page: str) -> list[str]:
    """Returns the errors in the node flags of the page's shell lines. Flags follow the server's
    name or the `--` of a restore, and are loaded with the variables exported earlier."""
    environ: dict[str, str] = {}
    found = []
    for line in shell(page):
        if not CONCERNS_NODES.search(line) or "kubectl " in line:
            continue
        command = line.partition(" & ")[0].replace(CONFIG, EXAMPLE)
        command = command.removeprefix("runuser -u quorate -- /opt/quorate/bin/")
        words = shlex.split(command, comments=True)
        start = 2 if words[:2] in SERVERS else 0
        if words[:1] == ["export"]:
            filled = (word.replace("=...", "=a value that the page leaves out") for word in words)
            environ |= dict(word.split("=", 1) for word in filled if "=" in word)
        elif "node.py" in words and not start:
            found.append(f"{line}: no command, write python node.py")
        elif start or "--" in words:
            try:
                Settings.load(words[start or words.index("--") + 1 :], environ)
            except SettingsError as error:
                found.append(f"{line}: {error}")
    return found


@cache
def sources() -> list[str]:
    paths = [path for folder in ("cluster", "quorate") for path in (ROOT / folder).rglob("*.py")]
    return [path.read_text(encoding="utf-8") for path in paths]


@cache
def texts(source: str) -> list[str]:
    """Returns the source's string constants, including each literal part of an f-string."""
    constants = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant))
    return [constant.value for constant in constants if isinstance(constant.value, str)]


def is_in_the_product(text: str) -> bool:
    """Parses only the files that contain the text's longest word, as parsing all takes seconds."""
    word = max(text.split(), key=len)
    return any(text in each for source in sources() if word in source for each in texts(source))


def test_every_runbook_is_linked_from_the_table_of_symptoms() -> None:
    table, *runbooks = RUNBOOKS.read_text(encoding="utf-8").split("\n## ")
    names = [runbook.partition("\n")[0] for runbook in runbooks]
    assert len(names) > 7
    assert [name for name in names if f"(#{name.lower().replace(' ', '-')})" not in table] == []


@pytest.mark.in_ci
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_commands_of_a_page_parse(page: Path) -> None:
    parser = build_parser()
    for line in commands(page.read_text(encoding="utf-8")):
        words = shlex.split(line, comments=True)[1:]
        for end in ("--", "<", ">", "&"):
            words = words[: words.index(end)] if end in words else words
        try:
            parser.parse_args(words)
        except SystemExit:
            pytest.fail(f"{page.name}: {line}")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_node_accepts_the_settings_of_a_page(page: Path) -> None:
    assert refused_flags(page.read_text(encoding="utf-8")) == []


def test_settings_that_a_node_refuses_are_found() -> None:
    open_to_all = "quorate backup restore a.tar -- --listen 10.0.0.1:7001"
    (refused,) = refused_flags(f"```sh\n{open_to_all}\n```")
    assert "needs --cluster-secret" in refused
    assert refused_flags(f"```sh\nexport QUORATE_CLUSTER_SECRET=...\n{open_to_all}\n```") == []
    (refused,) = refused_flags("```sh\nnode.py --join\n```")
    assert "write python node.py" in refused
    (refused,) = refused_flags("   ```sh\n   quorate node --listen 10.0.0.1:7001\n   ```")
    assert "needs --cluster-secret" in refused


def test_quoted_log_messages_exist_in_the_source() -> None:
    said = [QUOTED.findall(row) for row in SAID.findall(RUNBOOKS.read_text(encoding="utf-8"))]
    assert len(said) > 4
    assert [text for row in said for text in row if not is_in_the_product(text)] == []
    assert not is_in_the_product("this node never said so")


async def test_codes_and_metrics_exist() -> None:
    from quorate import Client

    pages = "\n".join(
        page.read_text(encoding="utf-8")
        for page in PAGES
        if page.is_relative_to(RUNBOOKS.parent) or RUNBOOKS.with_name(page.name).exists()
    )
    codes = re.findall(r"\b(?:409|422|429|503) `([a-z_]+)`", pages)
    assert set(codes) >= {"no_quorum", "disk_full", "queue_full", "conflict"}
    assert [code for code in codes if code not in KINDS] == []
    async with local_node() as url, Client(url) as client:
        await client.submit("nobody", queue="hot")
        text = (await client.transport.request("GET", "/metrics")).body.decode()
    names = set(METRIC.findall(pages)) - NO_METRICS - SOME_NODES - PROBLEM_KINDS.keys()
    assert len(names) > 8
    assert [name for name in sorted(names) if not re.search(rf"^# TYPE {name} ", text, re.M)] == []


def test_an_unknown_command_is_detected() -> None:
    page = "```sh\nquorate jobs vanish 1\n```\nor `quorate stats`, `mount`"
    assert commands(page) == ["quorate jobs vanish 1", "quorate stats"]
    with pytest.raises(SystemExit):
        build_parser().parse_args(["jobs", "vanish", "1"])


def test_every_kind_of_problem_has_a_runbook() -> None:
    headings = re.findall(r"^##+ (.*)", RUNBOOKS.read_text(encoding="utf-8"), re.MULTILINE)
    anchors = {heading.lower().replace(" ", "-") for heading in headings}
    assert {kind.runbook for kind in PROBLEM_KINDS.values()} <= anchors
