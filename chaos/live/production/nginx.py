"""Runs nginx with the shipped `config/nginx/quorate.conf`."""

import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from chaos.live.processes import ROOT
from chaos.live.production.certificates import HOST_NAME
from chaos.live.testbed import NotPossibleError

SHIPPED = ROOT / "config" / "nginx" / "quorate.conf"
MAIN_CONFIG = """
daemon off; master_process off; pid nginx.pid;
events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
  uwsgi_temp_path tmp; scgi_temp_path tmp;
  include quorate.conf;
}
"""


def find_nginx() -> str:
    """Returns the path of nginx. Raises NotPossibleError if this machine cannot run the rig."""
    nginx = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
    if nginx is None or sys.platform != "linux":
        raise NotPossibleError("the production rig needs Linux and nginx (apt install nginx-light)")
    return nginx


def configure(
    folder: Path, port: int, nodes: Sequence[str], certificate: Path, nodes_ca: Path | None
) -> list[str]:
    """Adapts the shipped file as its comments say, and returns the command that starts nginx.
    `nodes_ca` is None if the nodes do not use https."""
    text = SHIPPED.read_text()
    replacements = {
        **{f"n{number}.quorate.internal:8000": node for number, node in enumerate(nodes, 1)},
        "listen 443": f"listen 127.0.0.1:{port}",
        "/etc/nginx/tls/api.example.org.crt": certificate,
        "/etc/nginx/tls/api.example.org.key": certificate.with_suffix(".key"),
        "/etc/quorate/tls/ca.crt": nodes_ca,
        "api.example.org": HOST_NAME,
    }
    for shipped, own in replacements.items():
        assert shipped in text, f"{SHIPPED} no longer contains {shipped}"
        text = text.replace(shipped, str(own))
    if nodes_ca is None:
        text = re.sub(r"proxy_ssl_.*;", "", text).replace("https://", "http://")
    (folder / "quorate.conf").write_text(text)
    (folder / "nginx.conf").write_text(MAIN_CONFIG)
    return [find_nginx(), "-e", "stderr", "-p", str(folder), "-c", str(folder / "nginx.conf")]
