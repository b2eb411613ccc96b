"""Functions build workflows, and keep no reference to them."""

import gc

from tests.compare.program import application, effect, scenario
from tests.compare.stage import Stage

app = application()


@app.task()
async def pack() -> None:
    effect("packed")


def declare() -> None:
    app.workflow("declared").add(pack)


declare()
gc.collect()


@scenario()
async def for_each_order(stage: Stage) -> None:
    """The runs have one name and different graphs."""
    await stage.start_worker()
    for parcels in (1, 2):
        flow = app.workflow("order")
        for parcel in range(parcels):
            flow.add(pack, f"parcel{parcel}")
        await flow.submit()
    await stage.settle()
