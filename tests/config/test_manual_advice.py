"""The shipped files follow the manual. The expected values are read from the manual itself."""

import re
import tomllib
from pathlib import Path

import yaml

from cluster.settings import Settings

ROOT = Path(__file__).parents[2]
CONFIG = ROOT / "config"
DEPLOY = "".join((ROOT / "docs/run" / page).read_text() for page in ("deploy.md", "tls.md"))
TOML_BLOCKS = [tomllib.loads(text) for text in re.findall(r"```toml\n(.*?)```", DEPLOY, re.DOTALL)]


def shipped(name: str) -> str:
    return (CONFIG / name).read_text()


def test_production_toml_has_every_setting_of_the_deployment_guide() -> None:
    text = shipped("production.toml")
    unit = shipped("systemd/quorate-node.service")
    from_unit = Settings.given([], dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE)))
    active = tomllib.loads(text) | {name: str(value) for name, value in from_unit.items()}
    assert TOML_BLOCKS[0].items() <= active.items()
    offered = active | tomllib.loads(re.sub(r"(?m)^# (?=\w+ = )", "", text))
    for block in TOML_BLOCKS:
        assert block.items() <= offered.items()


def test_production_toml_advises_the_disk_of_the_sizing_formula() -> None:
    manual = (ROOT / "docs/judge/performance.md").read_text()
    formulas = re.findall(r"^(?:snapshot|history|volume) += .*", manual, re.MULTILINE)
    assert len(formulas) == 3
    for formula in formulas:
        assert formula in shipped("production.toml")


def test_no_guide_and_no_shipped_file_switches_a_danger_off() -> None:
    switches = re.compile(r"--no-(command|http)\b|text_references|backup_history", re.IGNORECASE)
    guides = [ROOT / f"docs/run/{name}.md" for name in ("deploy", "single-node", "compose", "helm")]
    # dev.toml lists every setting, and the chart keeps what an installed release has recorded.
    files = [path for path in CONFIG.rglob("*.*") if path.name not in ("dev.toml", "members.yaml")]
    assert [path for path in guides + files if switches.search(path.read_text())] == []
    assert not [value for block in TOML_BLOCKS for value in block.values() if value is False]


def test_the_nodes_of_compose_share_the_memory_of_their_machine() -> None:
    files = re.findall(r" -f config/(\S+)", shipped("docker/compose.yaml"))
    base, added = (yaml.safe_load(shipped(name))["services"] for name in files)
    nodes = [name for name, service in base.items() if service.get("command") == ["node"]]
    assert nodes == [name for name, service in added.items() if service["mem_limit"]]


def test_keda_gets_the_viewer_key_that_its_instructions_create() -> None:
    text = shipped("kubernetes/keda.yaml")
    (created,) = re.findall(r"secret generic (\S+) --from-literal=(\w+)=.* --role viewer", text)
    (reference,) = next(yaml.safe_load_all(text))["spec"]["secretTargetRef"]
    assert (reference["name"], reference["key"]) == created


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
