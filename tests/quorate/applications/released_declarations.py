"""An application that uses only what the last release has, and the fields of its requests.

After a release, run this file with that release to record both:

    python released_declarations.py > released_declarations.json
"""

import json
import pkgutil
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any

import msgspec

from quorate import Context, EndedJob, Scheduler, wire
from quorate.application.manifest import manifest_of


def strict_types() -> Iterator[type[msgspec.Struct]]:
    """Yields the types in which a node refuses unknown fields."""
    for info in pkgutil.walk_packages(wire.__path__, "quorate.wire."):
        with suppress(ImportError):  # The module needs an extra.
            for kind in list(vars(import_module(info.name)).values()):
                is_own = isinstance(kind, msgspec.StructMeta) and kind.__module__ == info.name
                if is_own and kind.__struct_config__.forbid_unknown_fields:
                    yield kind


def application() -> Scheduler:
    app = Scheduler(name="shop")
    app.limit("customer", concurrency=1)

    @app.task("tell")
    def tell(job: EndedJob) -> None: ...

    @app.task("tidy", on_failure=tell)
    def tidy(job: EndedJob) -> None: ...

    @app.task("charge", queue="money", timeout=5, locks=["db"], on_success=tidy, on_failure=tell)
    def charge(amount: int = 1) -> int:
        return amount

    @app.task("ship", max_retries=1, keys={"customer": "ann"}, cache="1h")
    async def ship(ctx: Context, amount: int) -> None: ...

    @app.on("order.paid")
    @app.task("paid")
    def paid(body: dict[str, int]) -> None: ...

    @app.template("refund")
    @app.task("refund", on_failure=tell)
    def refund(amount: int) -> None:
        """Refunds an order."""

    @app.cron("0 3 * * *", id="nightly", on_failure=tell)
    @app.task("nightly")
    def nightly() -> None: ...

    flow = app.workflow("order")
    charged = flow.add(charge)
    flow.add(ship, after=[charged])
    return app


def manifest() -> Any:
    return json.loads(msgspec.json.encode(manifest_of(application(), "v1")))


if __name__ == "__main__":
    fields: dict[str, str] = {}
    for each in strict_types():
        names = " ".join(each.__struct_encode_fields__)
        fields[each.__name__] = f"{fields.get(each.__name__, '')} {names}".strip()
    print(json.dumps({"fields": fields, "manifest": manifest()}, indent=1))
