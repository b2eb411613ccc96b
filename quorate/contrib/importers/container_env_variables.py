"""The environment of a container whose command runs directly on a worker.

Values come from the container and from ConfigMaps in the same file. Secrets become references to
Quorate's secrets; the values of a Kubernetes Secret are never read.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from .import_plan import UnsupportedEntry

_VARIABLE = re.compile(r"\$(\$|\(([^)]*)\))")
_SECRET = "secret://"
Object = tuple[str, str, str]  # kind, namespace, name


class Values:
    """The ConfigMaps and Secrets of one file."""

    def __init__(self, values: Iterable[Mapping[str, Any]]) -> None:
        self._by_object: dict[Object, dict[str, str]] = {}
        for value in values:
            kind, about = value.get("kind"), value.get("metadata") or {}
            if kind == "ConfigMap":
                found = {str(name): str(text) for name, text in (value.get("data") or {}).items()}
            elif kind == "Secret":
                names = [*(value.get("data") or ()), *(value.get("stringData") or ())]
                found = {str(name): "" for name in names}
            else:
                continue
            namespace = about.get("namespace") or "default"
            self._by_object[kind, namespace, str(about.get("name"))] = found

    def environment(
        self, container: Mapping[str, Any], namespace: str, assumptions: list[str]
    ) -> dict[str, str]:
        """Appends a note to `assumptions` for each secret that must exist. Raises
        UnsupportedEntry."""
        env: dict[str, str] = {}
        for each in container.get("envFrom") or ():
            prefix = each.get("prefix") or ""
            for kind, field in (("ConfigMap", "configMapRef"), ("Secret", "secretRef")):
                if reference := each.get(field):
                    found = self._object(kind, namespace, reference)
                    env |= {
                        f"{prefix}{key}": _value(kind, reference["name"], key, text, assumptions)
                        for key, text in found.items()
                    }
        for each in container.get("env") or ():
            source = each.get("valueFrom")
            if not source:
                value = each.get("value")
                env[each["name"]] = expanded("" if value is None else text_of(value), env)
            elif (
                found_value := self._referred(each["name"], source, namespace, assumptions)
            ) is not None:
                env[each["name"]] = found_value
        return env

    def _referred(
        self, name: str, source: Mapping[str, Any], namespace: str, assumptions: list[str]
    ) -> str | None:
        if reference := source.get("secretKeyRef"):
            return _value("Secret", reference["name"], reference["key"], "", assumptions)
        if reference := source.get("configMapKeyRef"):
            found = self._object("ConfigMap", namespace, reference)
            if reference["key"] in found or reference.get("optional"):
                return found.get(reference["key"])
            raise UnsupportedEntry(
                f"the ConfigMap {reference['name']} has no key {reference['key']}"
            )
        kind = next(iter(source), "valueFrom")
        raise UnsupportedEntry(
            f"the CronJob's environment variable {name} comes from a {kind}, which works only in "
            "a pod and not with --run-on worker: give it a `value`"
        )

    def _object(self, kind: str, namespace: str, reference: Mapping[str, Any]) -> Mapping[str, str]:
        found = self._by_object.get((kind, namespace, reference["name"]))
        if found is None and not reference.get("optional"):
            raise UnsupportedEntry(
                f"the CronJob uses the {kind} {reference['name']}, which is not in this file: "
                f"export it too, with `kubectl get cronjobs,{kind.lower()}s -o yaml`"
            )
        return found or {}


def _value(kind: str, name: str, key: str, text: str, assumptions: list[str]) -> str:
    if kind != "Secret":
        return text
    secret = re.sub(r"[^\w-]", "-", f"{name}-{key}", flags=re.ASCII)[:100]
    path = key.replace(".", r"\.")
    assumptions.append(
        f"needs the secret {secret}: `kubectl get secret {name} -o jsonpath='{{.data.{path}}}' | "
        f"base64 -d | quorate secrets set {secret}`"
    )
    return _SECRET + secret


def text_of(value: Any) -> str:
    if not isinstance(value, str):
        raise UnsupportedEntry(f"the CronJob's value {value!r} is not a string: put it in quotes")
    return value


def expanded(text: str, env: Mapping[str, str]) -> str:
    """Expands `$(NAME)` as the kubelet does. An unknown name is kept, and `$$` becomes `$`."""

    def put(found: re.Match[str]) -> str:
        if found[1] == "$":
            return "$"
        value = env.get(found[2], found[0])
        if _SECRET in value and re.match(r"[\w-]", text[found.end() :]):
            raise UnsupportedEntry(
                f"the CronJob's variable {found[0]} is a secret, and after the import the text "
                "that follows it would become part of the secret's name: let a shell expand it, "
                f"as ${{{found[2]}}}"
            )
        return value

    return _VARIABLE.sub(put, text)
