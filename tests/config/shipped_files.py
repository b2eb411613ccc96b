"""Renders each way to deploy Quorate into the processes that its supervisor would start.

Each function takes the texts that `quorate cluster keygen` has written, by the names of the files.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
CONFIG = ROOT / "config"
CHART = CONFIG / "helm" / "quorate"
NAMES = ("n1", "n2", "n3")

Texts = Mapping[str, str]


@dataclass(frozen=True)
class Process:
    """The arguments of `quorate`, its variables, and the files that it can read, by their paths."""

    args: list[str]
    env: Texts
    files: Texts


@dataclass(frozen=True)
class Deployment:
    """`hosts` maps each host name to the index of the node that answers there."""

    nodes: list[Process]
    worker: Process
    hosts: Mapping[str, int]


def bare(keys: Texts) -> Deployment:
    """Has only the flags that processes on a network need."""
    shared = [
        *("node", "--listen=0.0.0.0:7001", "--http=0.0.0.0:8000", "--data=/data"),
        "--peers=n1:7001,n2:7001,n3:7001",
        "--cluster-secret-file=/etc/cluster_secret",
        "--access-key-file=/etc/admin.key",
        "--worker-key-file=/etc/worker.key",
    ]
    files = {f"/etc/{name}": text for name, text in keys.items()}
    nodes = [
        Process([*shared, f"--advertise={name}:7001", f"--advertise-http={name}:8000"], {}, files)
        for name in NAMES
    ]
    args = ["worker", "--nodes=n1:8000", "--key-file=/etc/worker.key"]
    worker = Process(args, {}, {"/etc/worker.key": keys["worker.key"]})
    return Deployment(nodes, worker, _numbered(*NAMES))


def systemd(keys: Texts) -> Deployment:
    settings = (CONFIG / "production.toml").read_text()
    secrets = {f"/etc/quorate/{name}": text for name, text in keys.items()}
    nodes = []
    for name in NAMES:
        own = re.sub(r'(?m)^(\w+ = ")n1', rf"\g<1>{name}", settings)
        nodes.append(_unit("quorate-node", secrets | {"/etc/quorate/node.toml": own}))
    instructions = (CONFIG / "systemd/quorate-worker.service").read_text()
    installed = re.findall(r"install -D .* (\S+) (\S+)", instructions)
    worker = _unit("quorate-worker", {target: keys[source] for source, target in installed})
    return Deployment(nodes, worker, _numbered(*(f"{name}.quorate.internal" for name in NAMES)))


def _unit(name: str, files: Texts) -> Process:
    text = (CONFIG / f"systemd/{name}.service").read_text()
    (command,) = re.findall(r"(?m)^ExecStart=(.*)", text)
    env = dict(re.findall(r"(?m)^Environment=(QUORATE_\w+)=(.*)", text))
    return Process(shlex.split(command)[1:], env, files)


def compose(keys: Texts) -> Deployment:
    file = yaml.safe_load((CONFIG / "docker/compose.yaml").read_text())

    def process(name: str) -> Process:
        service = file["services"][name]
        files = {
            f"/run/secrets/{secret}": keys[file["secrets"][secret]["file"]]
            for secret in service["secrets"]
        }
        return Process(service["command"], service["environment"], files)

    return Deployment([*map(process, NAMES)], process("worker"), _numbered(*NAMES))


def kubernetes(keys: Texts) -> Deployment:
    text = (CONFIG / "kubernetes/quorate.yaml").read_text()
    resources, secrets = by_name(text), {"quorate": secret_entries(text, keys)}
    nodes = [pod(resources, "StatefulSet/quorate", ordinal, secrets) for ordinal in range(3)]
    worker = pod(resources, "Deployment/quorate-worker", 0, secrets)
    return Deployment(nodes, worker, _numbered(*(f"quorate-{n}.quorate" for n in range(3))))


def chart(keys: Texts) -> Deployment:
    resources = resources_of(helm("template", "quorate"))
    secrets = {"quorate-keys": secret_entries((ROOT / "docs/run/helm.md").read_text(), keys)}
    nodes = [pod(resources, "StatefulSet/quorate", ordinal, secrets) for ordinal in range(3)]
    worker = pod(resources, "Deployment/quorate-worker-default", 0, secrets)
    hosts = _numbered(*(f"quorate-{n}.quorate-nodes.shop.svc" for n in range(3)))
    return Deployment(nodes, worker, hosts | {"quorate.shop.svc": 0})


def _numbered(*hosts: str) -> dict[str, int]:
    return {host: index for index, host in enumerate(hosts)}


def secret_entries(instructions: str, keys: Texts) -> dict[str, str]:
    """Returns the Secret that the `kubectl create secret` in these instructions creates."""
    sources = re.findall(r"--from-file=(\w+)=keys/([\w.]+)", instructions)
    return {entry: keys[name] for entry, name in sources}


def helm(*words: str, values: str = "", chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["helm", *words, str(chart), "--namespace=shop", "--values=-"],
        input=values,
        env={**os.environ, "KUBECONFIG": os.devnull},
        capture_output=True,
        text=True,
        check=False,
    )


def resources_of(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert done.returncode == 0, done.stderr
    return by_name(done.stdout)


def by_name(manifest: str) -> dict[str, Any]:
    """Returns the resources by `kind/name`."""
    documents = filter(None, yaml.safe_load_all(manifest))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in documents}


def pod_of(resource: dict[str, Any]) -> Any:
    return resource["spec"]["template"]["spec"]


def pod(
    resources: dict[str, Any], owner: str, ordinal: int, secrets: Mapping[str, Texts]
) -> Process:
    """Resolves the variables and volumes of one pod, as a kubelet would."""
    spec = pod_of(resources[owner])
    (container,) = spec["containers"]
    name = f"{resources[owner]['metadata']['name']}-{ordinal}"
    volumes = {volume["name"]: volume for volume in spec.get("volumes", ())}
    files = {
        f"{mount['mountPath']}/{path}": text
        for mount in container.get("volumeMounts", ())
        for path, text in _files_in(volumes.get(mount["name"], {}), resources, secrets).items()
    }
    env = {each["name"]: _value_of(each, name, secrets) for each in container["env"]}
    return Process(container["args"], env, files)


def _files_in(volume: Any, resources: dict[str, Any], secrets: Mapping[str, Texts]) -> Any:
    if "configMap" in volume:
        return resources[f"ConfigMap/{volume['configMap']['name']}"]["data"]
    if "secret" in volume:
        return secrets[volume["secret"]["secretName"]]
    return {
        item["path"]: secrets[source["secret"]["name"]][item["key"]]
        for source in volume.get("projected", {}).get("sources", ())
        for item in source["secret"]["items"]
    }


def _value_of(variable: Any, pod_name: str, secrets: Mapping[str, Texts]) -> str:
    if "value" in variable:
        return str(variable["value"]).replace("$(POD)", pod_name)
    if reference := variable["valueFrom"].get("secretKeyRef"):
        return secrets[reference["name"]][reference["key"]]
    return pod_name


def mounted(process: Process, root: Path) -> Process:
    """Writes the files under `root`, and returns a process whose paths point there."""

    def moved(text: str) -> str:
        return re.sub(r"(?<![\w/])/(?=etc/|run/|var/|data\b)", f"{root}/", text)

    files = {moved(path): moved(text) for path, text in process.files.items()}
    for path, text in files.items():
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_text(text)
    env = {name: moved(value) for name, value in process.env.items()}
    return Process([*map(moved, process.args)], env, files)
