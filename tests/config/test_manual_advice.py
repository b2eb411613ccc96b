"""The shipped files follow the manual. The expected values are read from the manual itself."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

import yaml

from cluster.settings import Settings

ROOT = Path(__file__).parents[2]
CONFIG = ROOT / "config"
DEPLOY = "".join((ROOT / "docs/run" / page).read_text() for page in ("deploy.md", "tls.md"))
TOML_BLOCKS = [tomllib.loads(text) for text in re.findall(r"```toml\n(.*?)```", DEPLOY, re.DOTALL)]
# Paths and addresses differ in containers, but switches and numbers apply everywhere.
ADVISED = {name: value for name, value in TOML_BLOCKS[0].items() if isinstance(value, int | float)}


def shipped(name: str) -> str:
    return (CONFIG / name).read_text()


def assert_advised(environ: dict[str, str]) -> None:
    given = Settings.given([], environ)
    assert ADVISED
    assert ADVISED.items() <= given.items()
    assert {"access_key_file", "cluster_secret_file"} <= given.keys()


def test_production_toml_has_every_setting_of_the_deployment_guide() -> None:
    text = shipped("production.toml")
    unit = shipped("systemd/quorate-node.service")
    from_unit = Settings.given([], dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE)))
    active = tomllib.loads(text) | {name: str(value) for name, value in from_unit.items()}
    assert TOML_BLOCKS[0].items() <= active.items()
    offered = active | tomllib.loads(re.sub(r"(?m)^# (?=\w+ = )", "", text))
    for block in TOML_BLOCKS:
        assert block.items() <= offered.items()
    assert "memory_limit_mb" in offered


def test_production_toml_advises_the_disk_of_the_sizing_formula() -> None:
    manual = (ROOT / "docs/judge/performance.md").read_text()
    formulas = re.findall(r"^(?:snapshot|history|volume) += .*", manual, re.MULTILINE)
    assert len(formulas) == 3
    for formula in formulas:
        assert formula in shipped("production.toml")


def test_the_instructions_of_compose_give_the_advised_settings() -> None:
    files = re.findall(r" -f config/(\S+)", shipped("docker/compose.yaml"))
    base, added = (yaml.safe_load(shipped(name))["services"] for name in files)
    nodes = [name for name, service in base.items() if service.get("command") == ["node"]]
    assert nodes == list(added)
    for name in nodes:
        assert_advised(base[name]["environment"] | added[name]["environment"])
        assert added[name]["mem_limit"]
        # An existing installation uses only the first file.
        assert not ADVISED.keys() & Settings.given([], base[name]["environment"]).keys()
        assert "mem_limit" not in base[name]


def test_the_instructions_of_the_manifest_give_the_advised_settings() -> None:
    text = shipped("kubernetes/quorate.yaml")
    by_kind: dict[str, Any] = {each["kind"]: each for each in yaml.safe_load_all(text)}
    (container,) = by_kind["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    environ = {each["name"]: each.get("value", "") for each in container["env"]}
    added = dict(re.findall(r"kubectl set env statefulset/quorate (\w+)=(\w+)", text))
    assert_advised(environ | added)
    assert container["resources"]["limits"]["memory"]
    assert not added.keys() & environ.keys(), "`kubectl apply` would change an existing cluster"


def test_the_worker_unit_has_the_advised_flags() -> None:
    (flags,) = re.findall(r"^quorate worker \S+ --key-file \S+ (.*)", DEPLOY, re.MULTILINE)
    (grace,) = re.findall(r"The unit's grace period is (\d+) seconds", DEPLOY)
    flags = re.sub(r"(?<=--grace-seconds )\d+", grace, flags)
    assert re.search(f"(?m)^ExecStart=.*{flags}", shipped("systemd/quorate-worker.service"))


def test_prometheus_scrapes_the_nodes_of_the_deployment_guide() -> None:
    addresses = re.findall(r"export QUORATE_NODES=(\S+)", DEPLOY)[0].split(",")
    nodes = yaml.safe_load(shipped("prometheus/prometheus.yml"))["scrape_configs"][0]
    assert nodes["static_configs"] == [{"targets": addresses}]


def test_the_pages_that_shipped_files_name_exist() -> None:
    for path in filter(Path.is_file, CONFIG.rglob("*")):
        for page in re.findall(r"docs/[\w/-]+\.md", path.read_text()):
            assert (ROOT / page).exists(), path


def test_the_workers_of_the_manifest_have_the_pool_that_keda_asks_for() -> None:
    (pool,) = re.findall(r"/v1/scaling\?pool=(\w+)", shipped("kubernetes/keda.yaml"))
    by_kind = {
        each["kind"]: each for each in yaml.safe_load_all(shipped("kubernetes/quorate.yaml"))
    }
    (container,) = by_kind["Deployment"]["spec"]["template"]["spec"]["containers"]
    assert f"--label pool={pool}" in " ".join(container["args"])


def test_the_key_for_keda_ends_with_no_newline() -> None:
    page = (ROOT / "docs/run/helm.md").read_text()
    assert re.search(r'generic quorate-viewer \\\s+--from-literal=key="\$\(', page)


def test_compose_builds_its_image_once() -> None:
    services = yaml.safe_load(shipped("docker/compose.yaml"))["services"]
    assert [name for name, service in services.items() if "build" in service] == ["n1"]
