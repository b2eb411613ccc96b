"""Finds the Kubernetes API server and the credentials for it, as kubectl does.

The files in KUBECONFIG, or ~/.kube/config, are merged, and their current context is used. Without
such a file, a worker in a pod uses its service account.
"""

import base64
import json
import math
import os
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from ....errors import QuorateError
from ....wire.parsing.text_encodings import read_text
from ....wire.parsing.yaml_reader import InvalidYaml, read_yaml
from ..shared_http_client import tls_context

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TOKEN_SECONDS = 20.0  # How long a token file is cached. The token of a pod changes every hour.
PLUGIN_SECONDS = 30.0
EARLY_SECONDS = 10.0  # A plug-in's credentials are renewed this long before they expire.
SECTIONS = {"clusters": "cluster", "users": "user", "contexts": "context"}
PATHS = ("certificate-authority", "client-certificate", "client-key", "tokenFile")
SUPPORTED_LOGINS = ("token", "tokenFile", "exec", "client-certificate", "client-certificate-data")
OTHER_LOGINS = ("auth-provider", "username")
IMPERSONATION = ("as", "as-uid", "as-groups", "as-user-extra")
EXEC_EXTENSION = "client.authentication.k8s.io/exec"


class Access(NamedTuple):
    """How to reach the API server.

    `token` returns the current bearer token, which is empty if a client certificate is used. `tls`
    is None for plain HTTP. `server_name` is the name that the server's certificate must have."""

    url: str
    namespace: str
    token: Callable[[], str]
    tls: ssl.SSLContext | None
    server_name: str | None = None
    proxy: str | None = None


class RenewingToken:
    """A token that is cached until it expires or the server rejects it. Calling it may block."""

    tls: ssl.SSLContext | None = None
    """Replaces `Access.tls` if a plug-in has returned a client certificate."""

    def __init__(self) -> None:
        self._token, self._expires_at = "", 0.0
        self._lock = threading.Lock()

    def __call__(self) -> str:
        with self._lock:
            if time.time() >= self._expires_at:
                self._token, self._expires_at = self._fetch()
            return self._token

    def expire(self) -> None:
        self._expires_at = 0.0

    def _fetch(self) -> tuple[str, float]:
        """Returns the token and the timestamp until which it is valid. Raises OSError."""
        raise NotImplementedError


class _TokenFile(RenewingToken):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    def _fetch(self) -> tuple[str, float]:
        return read_text(self._path).strip(), time.time() + TOKEN_SECONDS


class _Plugin(RenewingToken):
    """A token from a credential plug-in: a program that prints an ExecCredential. Cloud providers
    use such plug-ins.
    """

    def __init__(self, plugin: Mapping[str, Any], cluster: Mapping[str, Any]) -> None:
        super().__init__()
        self._cluster = cluster
        self._command = [plugin["command"], *(plugin.get("args") or [])]
        spec: dict[str, Any] = {"interactive": False}
        if plugin.get("provideClusterInfo"):
            spec["cluster"] = _cluster_info(cluster)
        info = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": spec}
        self._env = {each["name"]: each["value"] for each in plugin.get("env") or []}
        self._env["KUBERNETES_EXEC_INFO"] = json.dumps(info)

    def _fetch(self) -> tuple[str, float]:
        plugin = self._command[0]
        try:
            process = subprocess.run(
                self._command,
                env={**os.environ, **self._env},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
                timeout=PLUGIN_SECONDS,
            )
        except subprocess.TimeoutExpired:
            raise OSError(
                f"The kubeconfig's credential plug-in {plugin} did not finish within "
                f"{PLUGIN_SECONDS:g} s."
            ) from None
        if process.returncode:
            raise OSError(
                f"The kubeconfig's credential plug-in {plugin} failed: "
                f"{process.stderr.strip()[-300:]}"
            )
        try:
            return self._apply_credential(json.loads(process.stdout)["status"])
        except ValueError, KeyError, TypeError, AttributeError:
            raise OSError(
                f"The kubeconfig's credential plug-in {plugin} did not print an ExecCredential "
                "with a token or a client certificate."
            ) from None

    def _apply_credential(self, status: Mapping[str, Any]) -> tuple[str, float]:
        self.tls = None
        if certificate := status.get("clientCertificateData"):
            # A new context also makes new connections, which present the new certificate.
            self.tls = _tls(self._cluster, f"{certificate}\n{status['clientKeyData']}".encode())
        token = status.get("token") or "" if certificate else status["token"]
        expires = status.get("expirationTimestamp")
        expires_at = datetime.fromisoformat(expires).timestamp() if expires else math.inf
        return str(token), expires_at - EARLY_SECONDS


def find_api_credentials() -> Access:
    """Returns the API server's address and credentials, from the kubeconfig or the pod's service
    account. Raises QuorateError if there is no usable configuration.
    """
    names = os.environ.get("KUBECONFIG") or str(Path.home() / ".kube" / "config")
    paths = [Path(name) for name in names.split(os.pathsep) if os.access(name, os.F_OK)]
    try:
        config = _merge_kubeconfigs(paths)
        if config["current-context"]:
            return _access_from_config(config)
    except (KeyError, TypeError, AttributeError, ValueError, OSError) as error:
        reason = f"it lacks the field {error}" if isinstance(error, KeyError) else error
        raise QuorateError(f"The kubeconfig {names} cannot be used: {reason}") from error
    host = os.environ.get("KUBERNETES_SERVICE_HOST")
    if host and (ACCOUNT / "token").exists():
        name = f"[{host}]" if ":" in host else host
        return Access(
            f"https://{name}:{os.environ.get('KUBERNETES_SERVICE_PORT', '443')}",
            (ACCOUNT / "namespace").read_text().strip(),
            _TokenFile(ACCOUNT / "token"),
            tls_context(cafile=ACCOUNT / "ca.crt"),
        )
    if paths:
        raise QuorateError(
            f"The kubeconfig {names} has no current context. Run `kubectl config use-context`."
        )
    raise QuorateError(
        "Kubernetes jobs need access to the API server. Run the worker in a pod with a service "
        f"account, or provide a kubeconfig at {names}."
    )


def _merge_kubeconfigs(paths: list[Path]) -> dict[str, Any]:
    """Merges kubeconfig files. The first file that defines a name or the current context wins."""
    merged: dict[str, Any] = {"current-context": "", **{section: {} for section in SECTIONS}}
    for path in paths:
        config = _read(path) or {}
        merged["current-context"] = merged["current-context"] or config.get("current-context")
        for section, field in SECTIONS.items():
            for item in config.get(section) or []:
                entry = _with_absolute_paths(item.get(field) or {}, path.absolute().parent)
                merged[section].setdefault(item["name"], entry)
    return merged


def _with_absolute_paths(entry: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Makes the paths absolute. They are relative to the file that contains them."""
    entry |= {name: folder / entry[name] for name in PATHS if entry.get(name)}
    if os.sep in (entry.get("exec") or {}).get("command", ""):
        entry["exec"] = {**entry["exec"], "command": str(folder / entry["exec"]["command"])}
    return entry


def _read(path: Path) -> Any:
    text = read_text(path)
    try:
        return json.loads(text.strip() or "{}")
    except ValueError:
        pass
    try:
        documents = read_yaml(text, as_kubectl=True)
    except InvalidYaml:  # Its message could quote a part of a key.
        raise ValueError(f"{path} is not valid YAML.") from None
    return documents[0] if documents else {}  # kubectl ignores further documents too.


def _access_from_config(config: Mapping[str, Any]) -> Access:
    context = _named_entry(config, "contexts", config["current-context"])
    cluster = _named_entry(config, "clusters", context["cluster"])
    user = _named_entry(config, "users", context["user"]) if context.get("user") else {}
    has_login = any(user.get(name) for name in SUPPORTED_LOGINS)
    unsupported_fields = IMPERSONATION if has_login else IMPERSONATION + OTHER_LOGINS
    if unsupported := [name for name in unsupported_fields if user.get(name)]:
        raise ValueError(
            f"the user of the current Kubernetes context has `{unsupported[0]}`, which Quorate "
            "does not support. Use a token, a client certificate or an exec plug-in."
        )
    proxy = cluster.get("proxy-url") or None
    if proxy and not proxy.startswith(("http://", "https://")):
        raise ValueError(
            "the Kubernetes cluster's `proxy-url` has to be an http:// or https:// proxy."
        )
    url = cluster["server"].rstrip("/")
    url = url if "://" in url else f"https://{url}"
    tls = None
    if not url.startswith("http://"):
        parts = _content(user, "client-certificate"), _content(user, "client-key")
        tls = _tls(cluster, b"\n".join(parts).strip())
    namespace, server_name = context.get("namespace"), cluster.get("tls-server-name")
    return Access(
        url=url,
        namespace=namespace or "default",
        token=_token(user, cluster),
        tls=tls,
        server_name=server_name or None,
        proxy=proxy,
    )


def _named_entry(config: Mapping[str, Any], section: str, name: str) -> Mapping[str, Any]:
    if name not in config[section]:
        raise ValueError(f"the kubeconfig has no {SECTIONS[section]} named {name!r}.")
    entry: Mapping[str, Any] = config[section][name]
    return entry


def _content(entry: Mapping[str, Any], name: str) -> bytes:
    """Returns a certificate or key, which is either embedded or in a file. The result is empty if
    there is none."""
    if embedded := entry.get(f"{name}-data"):
        return base64.b64decode(embedded)
    return Path(entry[name]).read_bytes() if entry.get(name) else b""


def _tls(cluster: Mapping[str, Any], certificate_and_key: bytes) -> ssl.SSLContext:
    authority = _content(cluster, "certificate-authority").decode("ascii", errors="ignore")
    tls = tls_context(cadata=authority or None)
    if cluster.get("insecure-skip-tls-verify"):
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    if certificate_and_key:
        # Python loads client certificates only from files.
        with tempfile.NamedTemporaryFile() as file:
            file.write(certificate_and_key + b"\n")
            file.flush()
            tls.load_cert_chain(file.name)
    return tls


def _token(user: Mapping[str, Any], cluster: Mapping[str, Any]) -> Callable[[], str]:
    if user.get("tokenFile"):
        return _TokenFile(user["tokenFile"])
    token = str(user.get("token") or "")
    if user.get("exec") and not token:
        return _Plugin(user["exec"], cluster)
    return lambda: token


def _cluster_info(cluster: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the cluster details that a plug-in with `provideClusterInfo` receives."""
    names = ("server", "tls-server-name", "insecure-skip-tls-verify", "proxy-url")
    info = {name: cluster[name] for name in names if name in cluster}
    if authority := _content(cluster, "certificate-authority"):
        info["certificate-authority-data"] = base64.b64encode(authority).decode()
    for each in cluster.get("extensions") or []:
        if each["name"] == EXEC_EXTENSION:
            info["config"] = each["extension"]
    return info
