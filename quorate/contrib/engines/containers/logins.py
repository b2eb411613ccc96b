"""Finds the credentials that `docker login` has stored for a registry, as Docker's client does."""

from __future__ import annotations

import base64
import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

HUB = "https://index.docker.io/v1/"  # The key under which the login for Docker Hub is stored.
HUB_HOSTS = ("docker.io", "index.docker.io", "registry-1.docker.io")
HELPER_SECONDS = 30.0


class LoginError(Exception):
    """Docker's configuration or a credential helper could not be used."""


def login_headers(image: str) -> dict[str, str]:
    """The request headers for pulling the image. This blocks while a credential helper runs."""
    first, slash, _ = image.partition("/")
    is_host = slash and ("." in first or ":" in first or first == "localhost")
    registry = first if is_host and first not in HUB_HOSTS else HUB
    path = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    try:
        config = json.loads(path.read_text().strip() or "{}")
        helper = (config.get("credHelpers") or {}).get(registry, config.get("credsStore"))
        login = _from_helper(helper, registry) if helper else {}
        login = login or _from_file(config.get("auths") or {}, registry)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        kind = type(error).__name__  # The message could quote a password.
        raise LoginError(f"The login for {registry} in {path} cannot be read ({kind}).") from None
    if not login:
        return {}
    text = json.dumps({**login, "serveraddress": registry})
    return {"X-Registry-Auth": base64.urlsafe_b64encode(text.encode()).decode()}


def _host(address: str) -> str:
    """The keys of `auths` are host names or URLs."""
    host = address.rpartition("://")[2].partition("/")[0]
    return HUB_HOSTS[0] if host in HUB_HOSTS else host


def _from_file(auths: Mapping[str, Any], registry: str) -> dict[str, str]:
    similar = (entry for key, entry in auths.items() if _host(key) == _host(registry))
    entry = auths.get(registry) or next(similar, None) or {}
    fields = ("username", "password", "identitytoken", "registrytoken")
    login = {name: entry[name] for name in fields if entry.get(name)}
    if entry.get("auth"):
        user, _, password = base64.b64decode(entry["auth"]).decode().partition(":")
        login |= {"username": user, "password": password}
    return login


def _from_helper(helper: str, registry: str) -> dict[str, str]:
    program = f"docker-credential-{helper}"
    try:
        ended = subprocess.run(
            [program, "get"], input=registry,
            capture_output=True, text=True, check=False, timeout=HELPER_SECONDS,
        )  # fmt: skip
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LoginError(f"The credential helper {program} could not be run: {error}") from None
    if ended.returncode:
        message = (ended.stdout + ended.stderr).strip()
        if "credentials not found" in message:
            return {}
        raise LoginError(f"The credential helper {program} failed: {message[-300:]}")
    found = json.loads(ended.stdout)
    if found["Username"] == "<token>":
        return {"identitytoken": found["Secret"]}
    return {"username": found["Username"], "password": found["Secret"]} if found["Secret"] else {}
