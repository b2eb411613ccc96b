"""Settings of the standard library and of pandas that a module makes at import."""

import decimal
import logging
import logging.config
import mimetypes
import warnings
from pathlib import Path

import numpy as np
import openpyxl
import pandas as pd

from ..declaration import sample

decimal.getcontext().traps[decimal.FloatOperation] = True
np.seterr(over="raise")
pd.set_option("display.precision", 2)
mimetypes.add_type("text/x-invoice", ".invoice")
warnings.filterwarnings("error", message="old price")
logging.config.dictConfig(
    {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"file": {"class": "logging.FileHandler", "filename": "billing.log"}},
        "loggers": {"billing": {"handlers": ["file"], "level": "DEBUG"}},
    }
)


@sample(raises="FloatOperation")
async def mix_floats_with_decimals(folder: str) -> bool:
    return decimal.Decimal(1) < 1.5


@sample()
def lower_the_precision(folder: str) -> list[str]:
    """A direct call must restore the precision, so that its next call starts alike."""
    with decimal.localcontext() as context:
        before = str(decimal.Decimal(1) / 3)
        context.prec = 3
        return [before, str(decimal.Decimal(1) / 3)]


@sample(raises="FloatingPointError")
def overflow_an_array(folder: str) -> float:
    return float(np.exp(np.array([1000.0]))[0])


@sample(raises="UserWarning")
def warn_of_an_old_price(folder: str) -> None:
    warnings.warn("old price", stacklevel=1)


@sample()
def describe_an_export(folder: str):
    table = pd.DataFrame({"share": [1 / 3, 2 / 3]})
    table.to_excel(Path(folder, ".shares.xlsx"), index=False)
    rows = [*openpyxl.load_workbook(Path(folder, ".shares.xlsx")).active.values]
    logging.getLogger("billing").debug("exported %d rows", len(rows))
    return {
        "shape": table.shape,
        "rows": rows,
        "text": str(table),
        "type": mimetypes.guess_type("a.invoice"),
    }
