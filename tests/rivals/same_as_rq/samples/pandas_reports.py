"""pandas and NumPy, with options that the module sets at import."""

import io
from pathlib import Path

import numpy as np
import pandas as pd

from ..declaration import sample

pd.set_option("display.float_format", "{:.1f}".format)
np.seterr(divide="raise")
np.set_printoptions(precision=2)

ORDERS = "region,amount\nnorth,10.26\nsouth,4.5\nnorth,1.0\n"


@sample(args=(ORDERS,))
def sum_by_region(folder: str, table: str):
    totals = pd.read_csv(io.StringIO(table)).groupby("region").sum()
    totals.to_csv(Path(folder, "totals.csv"))
    Path(folder, "totals.txt").write_text(totals.to_string())
    return {"shape": totals.shape, "totals": totals["amount"].to_dict()}


@sample()
def write_workbook(folder: str) -> list[dict[str, str | float]]:
    path = Path(folder, ".orders.xlsx")
    pd.read_csv(io.StringIO(ORDERS)).to_excel(path, index=False)
    return pd.read_excel(path).to_dict("records")


@sample()
def format_shares(folder: str) -> str:
    return str(np.array([1, 2]) / 3)


@sample(raises="FloatingPointError")
def divide_by_no_visitors(folder: str) -> str:
    return str(np.array([5.0]) / np.array([0.0]))
