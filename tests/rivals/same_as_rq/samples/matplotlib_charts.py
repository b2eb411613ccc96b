"""matplotlib takes its backend and its style from what the module sets at import."""

from pathlib import Path

import matplotlib as mpl
import matplotlib.pyplot as plt
from matplotlib.figure import Figure

from ..declaration import sample

mpl.use("Agg")
plt.style.use("ggplot")
mpl.rcParams["figure.figsize"] = (3, 2)


@sample(args=([1.5, 4.0, 2.25],), overlaps=False)  # pyplot has one current figure.
def plot_with_pyplot(folder: str, values: list[float]) -> list[float]:
    plt.plot(values)
    plt.title("Sales")
    plt.savefig(Path(folder, "sales.png"))
    size = plt.gcf().get_size_inches().tolist()
    plt.close()
    return size


@sample()
def plot_with_a_figure(folder: str):
    figure = Figure()
    axes = figure.subplots()
    axes.bar(["north", "south"], [3, 5])
    figure.savefig(Path(folder, "regions.png"))
    return axes.get_ylim()
