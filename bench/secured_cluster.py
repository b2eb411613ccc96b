"""A local cluster with mutual TLS between its nodes, and HTTPS for its API."""

import ssl
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from chaos.live.processes import LocalCluster, NodeChild, loopback_places
from quorate.cli.access.certificates import Pair, issue, make_authority

DAY = timedelta(days=1)


class SecuredCluster(LocalCluster):
    """Its nodes share one certificate. `tls` is the context for their clients."""

    def __init__(
        self, folder: Path, flags: Sequence[str], authority: Pair | None = None, nodes: int = 3
    ) -> None:
        places = loopback_places(nodes)
        authority = authority or make_authority(730 * DAY)
        pair = issue(authority, [place.raft for place in places], ["127.0.0.1"], 365 * DAY)
        files = {
            "CA": authority.certificate_pem(),
            "CERT": pair.certificate_pem(),
            "KEY": pair.key_pem(),
        }
        folder.mkdir(parents=True, exist_ok=True)
        env = {}
        for name, content in files.items():
            path = folder / f"{name.lower()}.pem"
            path.touch(mode=0o600)
            path.write_bytes(content)
            env[f"QUORATE_RAFT_TLS_{name}"] = env[f"QUORATE_HTTP_TLS_{name}"] = str(path)
        super().__init__(folder, flags=flags, env=env, places=places)
        self.tls = ssl.create_default_context(cadata=files["CA"].decode())
        for node in self.nodes:
            node.url = f"https://{node.http}"

    async def request(
        self, method: str, path: str, node: NodeChild | None = None, **options: Any
    ) -> tuple[int, Any]:
        return await super().request(method, path, node, ssl=self.tls, **options)
