"""Tests that the manual names every payload field of the built-in tasks."""

from pathlib import Path

import msgspec
import pytest

from quorate.contrib.engines.containers.task_payload import ContainerPayload
from quorate.contrib.engines.dask.task_payload import DaskPayload
from quorate.contrib.engines.kubernetes.task_payload import KubernetesPayload
from quorate.contrib.engines.ray.task_payload import RayPayload
from quorate.executors.command import CommandPayload
from quorate.executors.http import HttpPayload
from quorate.executors.simulate import SimulatePayload

FOLDER = Path(__file__).parents[3] / "docs"


@pytest.mark.parametrize(
    ("payload", "page"),
    [
        (HttpPayload, "jobs"),
        (CommandPayload, "jobs"),
        (SimulatePayload, "jobs"),
        (ContainerPayload, "delegation"),
        (KubernetesPayload, "delegation"),
        (RayPayload, "delegation"),
        (DaskPayload, "delegation"),
    ],
)
def test_the_page_names_every_field(payload: type[msgspec.Struct], page: str) -> None:
    pages = [FOLDER / part / f"{page}.md" for part in ("use", "reference")]
    text = "".join(each.read_text(encoding="utf-8") for each in pages)
    missing = [
        name
        for name in payload.__struct_fields__
        if f"`{name}`" not in text and f'"{name}"' not in text
    ]
    assert missing == []
