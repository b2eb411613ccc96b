"""Types the manual's commands on three hosts with a real systemd. A ledger checks the jobs."""

import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.deployment.machines import build_wheels, eventually, require
from tests.deployment.manual_pages import Page
from tests.deployment.systemd_hosts import Host, three_hosts
from tests.releases import LAST_RELEASE, RELEASES, ROOT, unpack

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(1_200)]

READY = "curl -fsSk http://localhost:8000/readyz || curl -fsSk https://localhost:8000/readyz"
RESTART = "systemctl restart quorate-node"
NEW_FOR_OLD = "/opt/quorate/|/opt/quorate-new/"
OLD_FOR_NEW = "/opt/quorate-new/|/opt/quorate/"
SOME_JOBS_S = 3
SLACK = """
from wsgiref.simple_server import make_server

def accept(request, respond):
    request["wsgi.input"].read(int(request["CONTENT_LENGTH"]))
    respond("200 OK", [])
    return [b"ok"]

make_server("", 9000, accept).serve_forever()
"""
SLACK_UNIT = "[Service]\nExecStart=python3 /opt/slack.py\n[Install]\nWantedBy=multi-user.target\n"


class Operator:
    """Follows the pages of the release in `checkout`. Steps in prose are written out here."""

    def __init__(self, hosts: list[Host], checkout: Path = ROOT) -> None:
        self._checkout = checkout
        self.hosts = hosts
        self.first = hosts[0]
        self.deploy = Page("deploy.md", checkout)
        self.tls = Page("tls.md", checkout)
        self.backup = Page("backup.md", checkout)
        self._submitted = 0

    def everywhere(self, script: str) -> list[str]:
        return [host.shell(script) for host in self.hosts]

    def ask(self, command: str) -> Any:
        return json.loads(self.first.shell(f"quorate {command} --json --retry-seconds 60"))

    def leader(self) -> Host:
        leader_id = self.ask("cluster status --consistency leader")["node_id"]
        return next(host for host in self.hosts if host.id == leader_id)

    def wait_until_healthy(self) -> None:
        eventually(
            lambda: "critical" not in self.first.shell("quorate problems --consistency leader")
        )
        eventually(lambda: all(host.shell(READY) for host in self.hosts))

    def restart_in_turn(self) -> None:
        for host in self.hosts:
            host.shell(RESTART)
            self.wait_until_healthy()

    def start_nodes(self, wheel: Path, makes_secrets: str, then: str = "") -> None:
        page = self.deploy
        for host in self.hosts:
            for file in (wheel, *self._checkout.glob("config/systemd/*")):
                shutil.copy(file, host.root / "root")
        self.everywhere(page["-m venv /opt/quorate"])
        self.first.shell(page[makes_secrets])
        for host in self.hosts[1:]:
            host.copy_from(self.first, "etc/quorate", "etc/quorate")
        for host in self.hosts:
            host.configure(page["advertise_http"])
        self.everywhere(page["enable --now quorate-node"] + then)
        self.everywhere(page["export QUORATE_KEY_FILE"])
        self.wait_until_healthy()
        assert self.everywhere("systemctl show -P NRestarts quorate-node") == ["0\n"] * 3

    def encrypt(self) -> None:
        page = self.tls
        self.first.shell("pip install 'quorate-scheduler[tls]'")
        make_ca, make_certificate = page["quorate tls ca"].splitlines()
        self.first.shell(make_ca)
        for host in self.hosts:
            self.first.shell(make_certificate.replace("n1", host.name))
            host.copy_from(self.first, f"root/{host.name}", "etc/quorate/tls")
            host.copy_from(self.first, "root/authority/ca.crt", "root/ca.crt")
            host.shell(self.deploy["chgrp"].splitlines()[0])
            host.configure(page["raft_tls_ca ="] + page["http_tls_ca ="])
        self.everywhere(RESTART)
        self.everywhere(page["export QUORATE_TLS_CA"])

    def start_workers(self, *, has_https: bool) -> None:
        page = self.deploy
        self.first.shell("cp /etc/quorate/worker.key .")
        self.first.shell(page["access create shop-web"])
        install = page["enable --now quorate-worker"]
        if not has_https:
            install = "\n".join(line for line in install.splitlines() if "https" not in line)
        for host in self.hosts:
            host.write("opt/app/tasks.py", Path(__file__).with_name("shop_tasks.py").read_text())
            if host is not self.first:
                host.copy_from(self.first, "root/worker.key", "root/worker.key")
            if has_https:
                host.shell("mkdir -p authority; cp ca.crt authority")
                host.shell("sed -i 's/^#Environment/Environment/' quorate-worker.service")
        self.everywhere(install)
        self.everywhere(page["/opt/app/media"])
        eventually(lambda: len(self.first.shell("quorate workers list --json").splitlines()) == 3)

    def prepare_for_traffic(self) -> None:
        page = self.deploy
        self.first.shell("chown quorate /mnt/backups/quorate")
        for host in self.hosts:
            host.configure(page["backup_folder"])
        self.restart_in_turn()
        self.first.write("opt/slack.py", SLACK)
        self.first.write("etc/systemd/system/slack.service", SLACK_UNIT)
        self.first.shell("systemctl enable --now slack")
        eventually(lambda: self.first.shell("curl -sS -d '' -i http://127.0.0.1:9000"))
        self.first.shell(page["channels set"], stdin="http://n1.quorate.internal:9000/hook")
        self.first.shell(page["set critical problems"])

    @contextmanager
    def jobs_arriving(self, host: Host, *, may_repeat: bool = False) -> Iterator[None]:
        """Afterwards, each job that the cluster has acknowledged must have run exactly once."""
        first = self._submitted
        enough = host.root / "root/enough"
        enough.unlink(missing_ok=True)
        with ThreadPoolExecutor(1) as pool:
            producer = pool.submit(host.shell, f"python /opt/app/tasks.py {self._submitted}")
            try:
                time.sleep(SOME_JOBS_S)
                yield
                time.sleep(SOME_JOBS_S)
            finally:
                enough.touch()
            assert int(producer.result()) > self._submitted
            self._submitted = int(producer.result())
        eventually(lambda: {*self._ledger()} == {*range(self._submitted)})
        runs = sum(number >= first for number in self._ledger())
        print(f"{self._submitted - first} jobs have run {runs} times")
        assert may_repeat or runs == self._submitted - first

    def _ledger(self) -> list[int]:
        files = [host.root / "opt/app/media/ledger" for host in self.hosts]
        return sorted(int(n) for file in files if file.exists() for n in file.read_text().split())

    def other_than(self, host: Host) -> Host:
        return next(each for each in self.hosts if each is not host)


def log_accesses(operator: Operator) -> None:
    page = Page("audit.md")
    for host in operator.hosts:
        host.configure(page["access_log_file ="])
    operator.restart_in_turn()
    host = operator.first
    host.shell(f"quorate jobs show 42 --nodes https://{host.name}.quorate.internal:8000")
    eventually(lambda: "/v1/jobs/{job_id}" in host.shell(f"(cd /var/log/quorate; {page['jq -c']})"))
    host.write("etc/logrotate.d/quorate", page["delaycompress"])
    host.shell("logrotate --force --state /root/logrotate.state /etc/logrotate.d/quorate")
    eventually(lambda: host.shell("quorate stats; cat /var/log/quorate/access.jsonl >&2"))
    assert host.shell("cat /var/log/quorate/access.jsonl.1")


def change_settings(operator: Operator) -> None:
    page = Page("changing-settings.md")
    for host in operator.hosts:
        host.configure(page["history_retention_days = 14"])
    assert operator.first.shell(page["quorate cluster reload"]).count("history_retention_days") == 3
    operator.everywhere("sed -i '/^log_level/d' /etc/quorate/node.toml")
    operator.everywhere(page["systemctl reload"])
    eventually(lambda: 'is now "info"' in operator.first.shell("journalctl -u quorate-node"))

    operator.first.shell(page["> /etc/quorate/other_secret"])
    for host in operator.hosts[1:]:
        host.copy_from(operator.first, "etc/quorate/other_secret", "etc/quorate/other_secret")
    operator.everywhere(operator.deploy["chgrp"].splitlines()[0])
    for host in operator.hosts:
        host.configure(page["accepted_cluster_secret_file"])
    operator.restart_in_turn()
    operator.everywhere(page["mv cluster_secret swap"])
    operator.restart_in_turn()
    operator.everywhere("sed -i /^accepted/d /etc/quorate/node.toml; rm /etc/quorate/other_secret")
    operator.restart_in_turn()


def close_the_leaders_api(operator: Operator) -> None:
    """The workers of the other hosts are lost meanwhile, so their running jobs run again."""
    leader = operator.leader()
    other = operator.other_than(leader)
    ask = (
        f"quorate problems --consistency leader --nodes https://{other.name}.quorate.internal:8000"
    )
    rule = "INPUT -i eth0 -p tcp --dport 8000 -j DROP"
    with operator.jobs_arriving(other, may_repeat=True):
        leader.firewall(f"-A {rule}")
        eventually(lambda: "api_unreachable" in other.shell(f"{ask} --json"))
        eventually(lambda: operator.leader() is not leader)
        leader.firewall(f"-D {rule}")
    operator.wait_until_healthy()


def restore(operator: Operator) -> None:
    page, first = operator.backup, operator.first
    first.shell(page["cluster backup all.tar"].splitlines()[0])  # The second line needs S3.
    kept = operator.ask("submit simulate --delay 1d")["job_id"]
    time.sleep(SOME_JOBS_S)  # The log is archived once a second.
    operator.everywhere("systemctl stop quorate-worker")
    operator.everywhere("systemctl stop quorate-node")
    cluster_id = first.shell("ls /mnt/backups/quorate").strip()
    first.shell(page["quorate backup verify"].replace("CLUSTER", cluster_id))
    operator.everywhere(page["mv /var/lib/quorate"])
    command = page["backup restore"].splitlines()[1].replace("CLUSTER", cluster_id)
    results = [json.loads(each) for each in operator.everywhere(command)]
    assert len({(each["index"], each["digest"]) for each in results}) == 1
    operator.everywhere("systemctl start quorate-node")
    first.shell(page["quorate cluster members"])
    operator.everywhere("systemctl start quorate-worker")
    first.shell(page["resume quorate.notify"])
    assert operator.ask(f"jobs show {kept}")["status"] == "pending"


def wheel_of(checkout: Path, folder: Path) -> Path:
    """Returns the release's wheel, and puts its dependencies where the hosts' pip finds them."""
    build_wheels(folder / "wheels", f"{checkout}[tls]")
    (wheel,) = (folder / "wheels").glob("quorate*.whl")
    (folder / checkout.name).mkdir(exist_ok=True)
    return wheel.rename(folder / checkout.name / wheel.name)


@pytest.fixture(autouse=True)
def programs() -> None:
    require("podman", "runc", "ip", "iptables", "logrotate", "jq", "systemctl")


def test_the_manual_from_the_installation_to_a_restore(folder: Path) -> None:
    wheel = wheel_of(ROOT, folder)
    with three_hosts(folder) as hosts:
        operator = Operator(hosts)
        operator.start_nodes(wheel, "cluster keygen", then="systemctl reload quorate-node")
        operator.encrypt()
        operator.start_workers(has_https=True)
        with operator.jobs_arriving(hosts[1]):
            operator.prepare_for_traffic()
            log_accesses(operator)
            change_settings(operator)
        assert any(operator.everywhere("cat /var/lib/quorate-worker/.cache/shop/latest || true"))
        leader = operator.leader()
        with operator.jobs_arriving(operator.other_than(leader)):
            leader.reboot()
            eventually(lambda: leader.shell("systemctl is-active quorate-worker"))
            operator.wait_until_healthy()
        close_the_leaders_api(operator)
        restore(operator)
        with operator.jobs_arriving(hosts[1]):
            operator.wait_until_healthy()
    # The unit runs the worker's command, and the deploy page has the settings for backups.
    unused = operator.deploy.unused + operator.tls.unused + operator.backup.unused
    assert [" ".join(block.split()[:2]) for block in unused] == [
        "quorate worker",
        "backup_folder =",
    ]


def test_the_manual_upgrades_the_last_release(folder: Path) -> None:
    """The cluster was installed with the guide, the units and the settings of that release."""
    released = unpack(RELEASES[LAST_RELEASE], folder / "released")
    old = wheel_of(released, folder)
    new = wheel_of(ROOT, folder)
    page = Page("upgrade.md")
    with three_hosts(folder) as hosts:
        operator = Operator(hosts, released)
        operator.start_nodes(old, "cluster keygen")
        operator.start_workers(has_https=False)
        operator.prepare_for_traffic()
        first = operator.first
        with operator.jobs_arriving(hosts[1]):
            for host in hosts:
                shutil.copy(new, host.root / "var/tmp")
            operator.everywhere(f"(umask 022; cd /var/tmp; {page['-m venv']})")
            first.shell(page["quorate cluster status"])
            rehearsal = page["quorate rehearse"].replace("NODE:", "n2.quorate.internal:")
            first.shell(f"(cd /etc/quorate; {rehearsal.replace('1h', '5s')})")
            first.shell(page["cluster backup"])
            leader = operator.leader()
            follower = operator.other_than(leader)
            restart(follower, page, page["sed -i"])
            # Until the level rises, a node can go back.
            restart(follower, page, page["sed -i"].replace(NEW_FOR_OLD, OLD_FOR_NEW))
            for host in sorted(hosts, key=lambda host: host is leader):
                restart(host, page, page["sed -i"])
            first.shell(f"(cd /opt/app; {page['apps plan'].replace('shop:', 'tasks:')})")
            operator.everywhere(page["sed -i"].replace("quorate-node", "quorate-worker"))
            first.shell(page["quorate cluster upgrade"])
        level = operator.ask("cluster status")["feature_level"]
        assert level["level"] == level["known"]
        operator.wait_until_healthy()
        job_id = operator.ask("""submit command --payload '{"command": "true"}'""")["job_id"]
        assert "--command" in operator.ask(f"jobs why {job_id}")["explanation"]
    assert page.unused == []


def restart(host: Host, page: Page, commands: str) -> None:
    host.shell(commands)
    wait = page["/readyz"].replace("NODE", f"{host.name}.quorate.internal")
    eventually(lambda: '"ok"' in host.shell(wait))
