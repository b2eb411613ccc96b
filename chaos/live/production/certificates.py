"""Creates the rig's certificates with the commands of docs/run/deploy.md."""

import subprocess
from pathlib import Path

from chaos.live.processes import NodeChild

HOST_NAME = "localhost"  # nginx verifies the nodes by a host name, and not by an IP address.
VALID = "--days=1000"  # The scenario `year` advances the clocks beyond the default.


class Certificates:
    """A certificate authority in `folder`, and one certificate for each node."""

    def __init__(self, folder: Path, programs: Path) -> None:
        self._folder = folder
        self._quorate = programs / "quorate"
        self._run("ca", "--out", "authority")
        self.ca = folder / "authority" / "ca.crt"

    def issue(self, node: NodeChild) -> list[str]:
        """Creates a node's certificate, and returns the flags for mutual TLS and https."""
        names = ["--node", node.node_id, "--name", HOST_NAME]
        self._run("cert", "--ca", "authority", *names, VALID, "--out", f"tls-{node.name}")
        certificate = self.of(node)
        files = {"ca": self.ca, "cert": certificate, "key": certificate.with_suffix(".key")}
        return [
            f"--{port}-tls-{kind}={path}"
            for port in ("raft", "http")
            for kind, path in files.items()
        ]

    def of(self, node: NodeChild) -> Path:
        """Returns a node's certificate. Its private key is beside it, with the suffix `.key`."""
        return self._folder / f"tls-{node.name}" / f"{node.node_id.replace(':', '-')}.crt"

    def _run(self, *arguments: str) -> None:
        subprocess.run(
            [self._quorate, "tls", *arguments],
            cwd=self._folder,
            env={"PYTHONDONTWRITEBYTECODE": "1"},
            stdout=subprocess.DEVNULL,
            check=True,
        )
