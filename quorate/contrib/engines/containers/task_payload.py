"""The payload of the task `container`, and the worker's rules for it."""

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from ....errors import NonRetryable
from ....executors import ContainerRules
from ....wire.parsing.sizes import parse_size
from ..base import GRACE_SECONDS, GRACE_SECONDS_MAX

SHELL = ["/bin/sh", "-c"]
CPU_SHARES = 1_000_000_000  # The engine's units for one core.
MODES = frozenset(("ro", "rw", "z", "Z"))  # The mount options of a volume.
_IMAGE = re.compile(r"[\w.:/@-]+", re.ASCII)

Size = int | str


class NotAllowed(NonRetryable):
    """The worker's flags do not allow this image or volume."""

    code = "not_allowed"


class ContainerOptions(
    msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True, kw_only=True
):
    """The image, resources and other options of a container.

    `memory` is a number of bytes or a size such as "2GB". `cpu` is a number of cores, and `gpus` is
    a number or "all". `volumes` are written as for `docker run -v`.
    """

    image: Annotated[str, Meta(min_length=1, max_length=500)]
    env: dict[str, str] = {}
    volumes: list[str] = []
    cpu: Annotated[float, Meta(gt=0)] | None = None
    memory: Size | None = None
    gpus: Annotated[int, Meta(ge=1)] | Literal["all"] | None = None
    user: str = ""
    workdir: str = ""
    pull: Literal["missing", "always", "never"] = "missing"
    stop_seconds: Annotated[float, Meta(ge=0, le=GRACE_SECONDS_MAX)] = GRACE_SECONDS

    def __post_init__(self) -> None:
        if not _IMAGE.fullmatch(self.image):
            raise ValueError(f"{self.image!r} is not an image name, such as python:3.15-slim")
        for name in self.env:
            if not name or "=" in name or "\0" in name:
                raise ValueError(f"{name!r} is not a valid name for an environment variable")
        for volume in self.volumes:
            split_volume(volume)
        self.memory_bytes  # noqa: B018 - Raises if the size is invalid.

    @property
    def memory_bytes(self) -> int:
        """The memory limit in bytes, or 0 if there is no limit."""
        if self.memory is None:
            return 0
        size = round(parse_size(str(self.memory)))
        if size < 1:
            raise ValueError("memory must be a positive size, such as 512MB")
        return size


class ContainerPayload(ContainerOptions, kw_only=True):
    """The payload of the task `container`.

    `command` is a shell line, or a list of arguments for the image's entrypoint. The program
    receives `payload` from `quorate.attach()`.
    """

    command: str | list[str] | None = None
    entrypoint: str | list[str] | None = None
    payload: Any = None
    job: Any = None  # The cluster adds it to a job that follows another job.


def split_volume(text: str) -> tuple[str, str, Sequence[str]]:
    """Returns the host path or volume name, the path in the container, and the mount options."""
    source, _, rest = text.partition(":")
    mount_path, _, modes = rest.partition(":")
    mount_options = modes.split(",") if modes else []
    if not source or not mount_path.startswith("/") or not MODES.issuperset(mount_options):
        raise ValueError(
            f"{text!r} is not a valid volume. Write /host/path:/path:ro or name:/path."
        )
    return source, mount_path, mount_options


def split_image_tag(image: str) -> tuple[str, str]:
    """Splits an image into its name and its tag or digest."""
    name, at, digest = image.partition("@")
    if at:
        return name, digest
    folder, slash, last = image.rpartition("/")
    last, colon, tag = last.partition(":")
    return folder + slash + last, tag if colon else "latest"


def check_allowed(rules: ContainerRules, asked: ContainerOptions) -> None:
    """Raises NotAllowed if the rules do not allow the image or one of the volumes."""
    name, tag = split_image_tag(asked.image)
    images = (asked.image, name, f"{name}:{tag}")
    if not any(fnmatchcase(each, pattern) for each in images for pattern in rules.images):
        raise NotAllowed(
            f"This worker does not allow the image {asked.image}. Its flag --containers allows "
            f"{', '.join(rules.images)}."
        )
    for volume in asked.volumes:
        source, _, modes = split_volume(volume)
        is_read_only = f"{source}:ro" in rules.volumes and "ro" in modes
        if source not in rules.volumes and not is_read_only:
            raise NotAllowed(
                f"This worker does not allow the volume {volume}. Its flag --container-volumes "
                "allows " + (", ".join(rules.volumes) or "nothing")
            )


def build_create_request(
    asked: ContainerPayload, rules: ContainerRules, environment: Mapping[str, str]
) -> dict[str, Any]:
    """Builds the request that creates the container."""
    command, entrypoint = asked.command, asked.entrypoint
    if isinstance(command, str):
        command, entrypoint = [command], entrypoint or SHELL
    host_config: dict[str, Any] = {
        "Binds": asked.volumes,
        "LogConfig": {"Type": "json-file"},  # Other log drivers may not be readable.
    }
    if asked.memory_bytes:
        host_config["Memory"] = host_config["MemorySwap"] = asked.memory_bytes
    if asked.cpu is not None:
        host_config["NanoCpus"] = round(asked.cpu * CPU_SHARES)
    if asked.gpus is not None:
        count = -1 if asked.gpus == "all" else asked.gpus
        host_config["DeviceRequests"] = [{"Count": count, "Capabilities": [["gpu"]]}]
    if rules.network:
        host_config["NetworkMode"] = rules.network
    body: dict[str, Any] = {
        "Image": asked.image,
        "Env": [f"{name}={value}" for name, value in {**environment, **asked.env}.items()],
        "Labels": {
            "quorate.job": environment["QUORATE_JOB_ID"],
            "quorate.task": environment["QUORATE_TASK"],
        },
        "HostConfig": host_config,
    }
    if command is not None:
        body["Cmd"] = command
    if entrypoint is not None:
        body["Entrypoint"] = [entrypoint] if isinstance(entrypoint, str) else entrypoint
    if asked.user:
        body["User"] = asked.user
    if asked.workdir:
        body["WorkingDir"] = asked.workdir
    return body
