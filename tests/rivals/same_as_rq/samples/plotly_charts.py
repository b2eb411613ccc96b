"""Plotly exports with Kaleido, which keeps a browser on a pipe between exports.

On a busy machine, that browser can hang at its start under `nice`, in any of the four ways.
"""

from pathlib import Path

import plotly.graph_objects as go
import plotly.io as pio

from ..declaration import sample

pio.kaleido.scope.mathjax = None  # Otherwise the browser loads it from the internet.


@sample(args=([3, 1, 2],))
def mail_chart(folder: str, sales: list[int]) -> bool:
    image = go.Figure(go.Bar(y=sales)).to_image("png", width=200, height=200)
    with Path(folder, "mails.txt").open("a") as mails:
        print("Your chart is attached.", file=mails)
    return image.startswith(b"\x89PNG")
