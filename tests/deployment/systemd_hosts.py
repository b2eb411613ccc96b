"""Three hosts, each with its own systemd, root file system and network namespace.

They share this machine's kernel, its read-only /usr, and one folder for backups.
"""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.deployment.machines import (
    PYTHON_FOLDER,
    Shell,
    eventually,
    network_namespace,
    private_podman,
    run,
)

NUMBERS = (1, 2, 3)
SUBNET = "10.77.0"
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/bash\nnobody:x:65534:65534::/:/usr/sbin/nologin\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
    "etc/machine-id": "",
    "etc/login.defs": "USERGROUPS_ENAB yes\n",
    "etc/nsswitch.conf": "passwd: files systemd\ngroup: files systemd\nhosts: files\n",
    "etc/pam.d/runuser": "auth sufficient pam_rootok.so\nsession required pam_permit.so\n",
    "etc/pip.conf": "[global]\nno-index = true\nfind-links = /mnt/wheels\n",
}


class Host:
    def __init__(self, number: int, folder: Path, network: Path, podman: dict[str, str]) -> None:
        self.name = f"n{number}"
        self.id = f"{self.name}.quorate.internal:7001"
        self.root = folder / self.name
        self.network = network
        self.shell = Shell(["podman", "exec", "-i", "--workdir=/root", self.name], podman)
        self._folder = folder
        self._podman = podman

    def create(self) -> None:
        for name in (
            "etc/systemd/system",
            "opt",
            "root",
            "tmp",
            "usr",
            "var/lib",
            "var/log",
            "var/tmp",
        ):
            (self.root / name).mkdir(parents=True)
        for name in ("bin", "lib", "lib64", "sbin"):
            (self.root / name).symlink_to(f"usr/{name}")
        shutil.copytree("/etc/alternatives", self.root / "etc/alternatives", symlinks=True)
        for name, text in FILES.items():
            self.write(name, text)
        run(
            *("podman", "create", f"--name={self.name}", f"--hostname={self.name}"),
            *("--systemd=always", "--cap-add=SYS_ADMIN", "--security-opt=seccomp=unconfined"),
            f"--network=ns:{self.network}",
            *(f"--add-host=n{each}.quorate.internal:{SUBNET}.{each}" for each in NUMBERS),
            "--volume=/usr:/usr:ro",
            f"--volume={PYTHON_FOLDER}:/opt/python:ro",
            "--env=PATH=/usr/sbin:/usr/bin:/opt/python/bin",
            f"--volume={self._folder}/wheels:/mnt/wheels:ro",
            f"--volume={self._folder}/backups:/mnt/backups/quorate",
            *("--rootfs", self.root, "/lib/systemd/systemd", "--unit=multi-user.target"),
            env=self._podman,
        )
        self._boot()

    def _boot(self) -> None:
        run("podman", "start", self.name, env=self._podman)
        eventually(lambda: self.shell("systemctl is-active multi-user.target"))

    def reboot(self) -> None:
        run("podman", "stop", "--time=90", self.name, env=self._podman)  # systemd shuts down.
        self._boot()

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def configure(self, settings: str) -> None:
        """Adds the manual's settings for n1 to node.toml."""
        own = [
            line if line.startswith("peers") else line.replace("n1", self.name)
            for line in settings.splitlines(keepends=True)
        ]
        self.shell("cat >> /etc/quorate/node.toml", stdin="".join(own))

    def copy_from(self, other: Host, source: str, target: str) -> None:
        run("cp", "-rT", other.root / source, self.root / target)

    def firewall(self, rule: str) -> None:
        run("nsenter", f"--net={self.network}", "iptables", *rule.split())


@contextmanager
def three_hosts(folder: Path) -> Iterator[list[Host]]:
    (folder / "backups").mkdir()
    with ExitStack() as stack:
        switch, *networks = (stack.enter_context(network_namespace()) for _ in range(4))
        podman = stack.enter_context(private_podman(folder))
        _ip(switch, "link add switch up type bridge")
        hosts = []
        for number, network in zip(NUMBERS, networks, strict=True):
            peer = f"peer name eth0 netns {network.name}"
            _ip(switch, f"link add n{number} master switch up type veth {peer}")
            _ip(network, f"address add {SUBNET}.{number}/24 dev eth0")
            _ip(network, "link set eth0 up")
            hosts.append(Host(number, folder, network, podman))
            hosts[-1].create()
        try:
            yield hosts
        finally:
            for host in hosts:  # pytest shows this after a failure.
                print(host.shell("journalctl --no-pager --lines=60 --unit='quorate-*'"))


def _ip(network: Path, command: str) -> None:
    run("ip", "-n", network.name, *command.split())
