"""The stored values of templates."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.named_resources import ResourceName
from cluster.machine.base.schedule_timing_types import Count, Ms

SHARED_MAX = 100
ROW_BYTES = 500

Text = Annotated[str, Meta(max_length=1_000)]


class TemplateVersion(Struct, array_like=True, frozen=True, gc=False):
    number: Count
    digest: str
    content: bytes
    created_ms: Ms
    created_by: str = ""


class Activation(Struct, array_like=True, frozen=True, gc=False):
    number: Count
    at_ms: Ms
    by: str = ""
    reason: str = ""


class Template(Struct, array_like=True, frozen=True, gc=False):
    """A template. `versions` and `activations` are oldest first, and `tags` maps tags to version
    numbers. `shared` lists the tenants that may use the template, or `*` for all."""

    name: ResourceName
    versions: tuple[TemplateVersion, ...] = ()
    activations: tuple[Activation, ...] = ()
    tags: dict[str, Count] = {}
    shared: tuple[str, ...] = ()
    changed_ms: Ms = 0

    @property
    def active(self) -> int:
        """The number of the active version, or 0 if none was activated yet."""
        return self.activations[-1].number if self.activations else 0

    def version(self, number: int) -> TemplateVersion | None:
        return next((each for each in self.versions if each.number == number), None)

    @property
    def size(self) -> int:
        return ROW_BYTES + sum([len(each.content) + ROW_BYTES for each in self.versions])
