"""Checks a node's metrics and the bundled alert rules with Prometheus's `promtool`."""

import asyncio
import json
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest
import yaml

from quorate import Scheduler, Worker
from quorate.testing import local_node

ROOT = Path(__file__).parents[2]
RULES = ROOT / "config" / "prometheus" / "quorate.rules.yml"
FIRING = Path(__file__).with_name("quorate.rules.test.yml")
# Dashboards rely on these names, so they may break the naming rules. New metrics may not.
KEPT = {
    *("active_workers_total", "dead_letters_total", "jobs_pending_total", "jobs_running_total"),
    *(f"quorate_raft_{what}_p{n}_ms" for what in ("commit", "fsync") for n in (50, 99)),
    "quorate_raft_stall_max_ms",
}
# Nodes export these only with backups, TLS or a standby region.
OPTIONAL = {
    *("backup_failing_seconds", "quorate_http_tls_days_left", "quorate_raft_tls_days_left"),
    *("quorate_standby_lag_seconds", "quorate_standby_lease_expired"),
}

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(
        shutil.which("promtool") is None, reason="promtool is missing (Debian package prometheus)"
    ),
]


@cache
def alerts() -> list[dict[str, str]]:
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    rules: list[dict[str, str]] = group["rules"]
    return rules


def named_metrics(expression: str) -> set[str]:
    """Returns the metric names in a PromQL expression, except `up`, which Prometheus adds."""
    bare = re.sub(r"(?:by|ignoring) \([^)]*\)|\{[^}]*\}|\[[^]]*\]", "", expression)
    return set(re.findall(r"[a-z_]+\b(?!\s*\()", bare)) - {"up", "by", "or", "and", "unless"}


def promtool(*words: str, text: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["promtool", *words], input=text, capture_output=True, check=False)


async def test_metrics_are_well_formed_and_all_that_alerts_ask_for() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        async with Worker(app):
            await (await app.submit("simulate")).result(60)
            response = await app.client.transport.request("GET", "/metrics")
        await app.close()
    ended = await asyncio.to_thread(promtool, "check", "metrics", text=response.body)
    complaints = ended.stderr.decode().splitlines()
    assert [line for line in complaints if line.partition(" ")[0] not in KEPT] == []
    exported = set(re.findall(r"^# TYPE (\S+)", response.body.decode(), re.MULTILINE))
    named = {name for rule in alerts() for name in named_metrics(rule["expr"])}
    assert len(named) >= len(alerts()) - 1
    assert named <= exported | OPTIONAL, "an alert asks for a metric that no node has"


def test_every_alert_was_seen_firing(tmp_path: Path) -> None:
    """promtool evaluates all rules at each step of each test, which is slow. So a test gets only
    the rules of the alerts that it checks."""
    suite = yaml.safe_load(FIRING.read_text())
    tests = suite["tests"]
    files = []
    for number, test in enumerate(tests):
        checked = {case["alertname"] for case in test["alert_rule_test"]}
        rules = [rule for rule in alerts() if rule["alert"] in checked]
        rule_file, test_file = tmp_path / f"rules-{number}.yml", tmp_path / f"test-{number}.yml"
        rule_file.write_text(yaml.safe_dump({"groups": [{"name": "quorate", "rules": rules}]}))
        test_file.write_text(
            yaml.safe_dump(suite | {"rule_files": [rule_file.name], "tests": [test]})
        )
        files.append(str(test_file))
    for ended in promtool("check", "rules", str(RULES)), promtool("test", "rules", *files):
        assert ended.returncode == 0, (ended.stdout + ended.stderr).decode()
    seen = {
        case["alertname"]
        for test in tests
        for case in test["alert_rule_test"]
        if case.get("exp_alerts")
    }
    assert seen == {rule["alert"] for rule in alerts()}


def test_the_first_panel_counts_no_job_again_when_a_follower_catches_up(tmp_path: Path) -> None:
    panel, *_ = json.loads((ROOT / "config/grafana/quorate.json").read_text())["panels"]
    query = " + ".join(f"(sum({each['expr']}) or vector(0))" for each in panel["targets"])
    query = query.replace("$job", "quorate").replace("$__rate_interval", "4m")
    ended = 'quorate_jobs_ended_total{job="quorate",instance="leader",outcome="failed"}'
    values = {
        ended: "_x5 240x20",
        'quorate_raft_term{job="quorate",instance="leader"}': "1x25",
        'jobs_failed_total{job="quorate",instance="leader"}': "0x4 240x20",
        'jobs_failed_total{job="quorate",instance="follower"}': "0x14 240x10",
    }
    rates = {"6m": 1, "16m": 0}
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": each} for name, each in values.items()],
        "promql_expr_test": [
            {"expr": query, "eval_time": at, "exp_samples": [{"value": rate}]}
            for at, rate in rates.items()
        ],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [test]}))
    result = promtool("test", "rules", str(tmp_path / "test.yml"))
    assert result.returncode == 0, (result.stdout + result.stderr).decode()
