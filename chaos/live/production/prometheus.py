"""Runs Prometheus with the shipped files of `config/prometheus`."""

import json
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from chaos.live.processes import ROOT
from chaos.live.testbed import NotPossibleError

SHIPPED = ROOT / "config" / "prometheus"
INTERVALS = "global: {scrape_interval: 5s, evaluation_interval: 5s}\n"


def configure(folder: Path, port: int, nodes: Sequence[str], key: Path, ca: Path) -> list[str]:
    """Adapts the shipped file as its comments say, without its workers, and returns the command
    that starts Prometheus. The rules stay unchanged."""
    program = shutil.which("prometheus")
    if program is None:
        raise NotPossibleError("this scenario needs Prometheus (apt install prometheus)")
    text = (SHIPPED / "prometheus.yml").read_text()
    text = text[: text.index("  - job_name: quorate-workers")]
    text = re.sub(r"targets: .*", f"targets: {json.dumps(nodes)}", text)
    text = re.sub(r"# (scheme|tls_config):", r"\1:", text)
    text = text.replace("/etc/prometheus/quorate.key", str(key))
    text = text.replace("/etc/prometheus/quorate-ca.crt", str(ca))
    (folder / "prometheus.yml").write_text(INTERVALS + text)
    shutil.copy(SHIPPED / "quorate.rules.yml", folder)
    return [
        program,
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'prometheus'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
