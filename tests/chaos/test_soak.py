"""Tests that a soak fails on planted leaks and wrong effects, and ignores noise and restarts."""

import io
import math
from collections.abc import Callable
from random import Random
from xml.etree import ElementTree

import pytest
from msgspec import structs

from chaos.live.clients.request_log import Submission, Told, Window
from chaos.live.soak import orders
from chaos.live.soak.latency import WINDOW_S, Latency, latencies
from chaos.live.soak.plot import SHOWN, plot
from chaos.live.soak.sample import Sample, read, write_head, write_row
from chaos.live.soak.verdict import (
    FLOORS,
    failures,
    judge,
    judge_latency,
    longest_lives,
    peaks,
    slope,
)
from quorate.contrib.drill.worker_attempt_log import Run

MIB = 1 << 20
EVERY_S = 5.0


def sample(s: float, node: str = "n1", pid: int = 7, **values: float) -> Sample:
    plain = {
        "rss_bytes": 120 * MIB, "fds": 40, "threads": 8, "journal_bytes": 32 * MIB,
        "snapshot_bytes": MIB, "history_bytes": 5 * MIB, "proposals_queued": 3,
        "proposals_waiting": 1, "history_buffered": 20, "pending": 4, "running": 6,
        "log_bytes": MIB, "completed": 300 * s, "is_leader": 0,
    }  # fmt: skip
    return Sample(s, node, pid, **(plain | values))  # type: ignore[arg-type]


def hour(column: str, course: Callable[[float], float], pid: int = 7) -> list[Sample]:
    """Returns an hour of samples in which `column` follows `course`, a function of hours."""
    return [
        sample(n * EVERY_S, pid=pid, **{column: course(n * EVERY_S / 3_600)}) for n in range(720)
    ]


def growing(samples: list[Sample]) -> list[str]:
    return [growth.column for growth in judge(samples) if not growth.is_flat]


def test_constant_usage_is_flat() -> None:
    growths = judge(hour("fds", lambda at: 40))
    assert {growth.column for growth in growths} == set(FLOORS)
    assert all(growth.is_flat for growth in growths)
    assert growths[0].minutes == pytest.approx(40, abs=0.1)


@pytest.mark.in_ci
@pytest.mark.parametrize(
    ("column", "level", "leak_per_hour"),
    [
        ("rss_bytes", 120 * MIB, 15 * MIB),
        ("fds", 40, 12),
        ("threads", 8, 3),
        ("journal_bytes", 32 * MIB, 40 * MIB),
        ("snapshot_bytes", MIB, 2 * MIB),
        ("history_bytes", 5 * MIB, 4 * MIB),
        ("past_bytes", 32 * MIB, 40 * MIB),
        ("sleeping", 200, 100),
        ("proposals_queued", 3, 900),
        ("history_buffered", 20, 3_000),
    ],
)
def test_a_planted_leak_is_found_under_noise(
    column: str, level: float, leak_per_hour: float
) -> None:
    rng = Random(1)

    def course(at: float) -> float:
        noise = rng.gauss(0, 0.02 * level)
        spike = level if rng.random() < 0.02 else 0
        return level + leak_per_hour * at + noise + spike

    assert growing(hour(column, course)) == [column]


def test_warming_up_and_waves_and_spikes_are_no_leak() -> None:
    rng = Random(1)

    def course(at: float) -> float:
        warming = 60 * MIB * min(at * 4, 1)
        wave = 5 * MIB * math.sin(at * 60)
        return 60 * MIB + warming + wave + (50 * MIB if rng.random() < 0.03 else 0)

    assert growing(hour("rss_bytes", course)) == []


def test_only_the_longest_incarnation_of_a_node_is_judged() -> None:
    def leaking(at: float) -> float:
        return (100 + 100 * at) * MIB

    short = [each for each in hour("rss_bytes", leaking, pid=8) if each.s < 900]
    assert growing(short) == ["rss_bytes"]
    long = hour("rss_bytes", lambda at: 100 * MIB)
    assert growing([*short, *long]) == []
    assert [each.pid for each in longest_lives([*short, *long])["n1"]][:1] == [7]


def test_an_incarnation_with_few_samples_is_not_judged() -> None:
    assert judge([sample(n * EVERY_S) for n in range(11)]) == []


def test_an_incarnation_under_half_the_soak_counts_only_for_peaks() -> None:
    def leaking(at: float) -> float:
        return (100 + 100 * at) * MIB

    steady = hour("rss_bytes", lambda at: 100 * MIB)
    other = [structs.replace(each, node="n2") for each in hour("rss_bytes", leaking)]
    brief = [each for each in other if each.s < 0.45 * 3_600]
    assert growing([*steady, *brief]) == []
    assert "rss_bytes 144.9 MiB" in peaks([*steady, *brief])
    assert growing([*steady, *[each for each in other if each.s < 0.55 * 3_600]]) == ["rss_bytes"]


def test_the_slope_is_the_median_of_all_pairs() -> None:
    assert slope([(0, 0), (1, 2), (2, 4), (3, 600), (4, 8)]) == pytest.approx(2)


def test_samples_round_trip_through_csv() -> None:
    samples = [sample(5.0), sample(10.0, "n2", 9, running=2.5)]
    file = io.StringIO()
    write_head(file)
    for each in samples:
        write_row(file, each)
    file.seek(0)
    assert read(file, Sample) == samples


def test_a_line_of_the_plot_is_broken_where_a_process_ended() -> None:
    samples = [sample(n * EVERY_S, "n1", 7 if n < 5 else 8) for n in range(10)]
    root = ElementTree.fromstring(plot(samples))
    courses = [
        each.attrib["d"]
        for each in root.iter("{http://www.w3.org/2000/svg}path")
        if "L" in each.attrib["d"]
    ]
    assert len(courses) == len(SHOWN)
    assert all(course.count("M") == 2 for course in courses)


def test_a_history_that_levels_off_in_the_warm_up_is_flat() -> None:
    assert growing(hour("history_bytes", lambda at: min(at * 6, 1) * 20 * MIB)) == []


def test_a_leak_in_the_lasting_worker_fails_the_soak() -> None:
    node = hour("fds", lambda at: 40)
    worker = [sample(each.s, "w1", rss_bytes=(60 + each.s / 180) * MIB) for each in node]
    assert failures(judge([*node, *worker]), needs_latency=False) == [
        "w1 rss_bytes          GROWS at 73.3 MiB, 20.0 MiB an hour"
    ]


def test_a_series_that_was_not_measured_fails_the_soak() -> None:
    growths = judge(hour("fds", lambda at: 40)) + judge_latency([Latency(0, 5, 20)])
    assert failures(growths, needs_latency=True) == [
        "latency has too few samples to measure growth",
        "w1 has too few samples to measure growth",
    ]


@pytest.mark.parametrize(
    ("median_per_hour", "p99_per_hour", "grown"),
    [(0, 0, []), (6, 0, ["median_ms"]), (0, 60, ["p99_ms"])],
)
def test_growing_latency_is_found_under_spikes(
    median_per_hour: float, p99_per_hour: float, grown: list[str]
) -> None:
    rng = Random(1)
    windows = []
    for s in range(0, 5_400, WINDOW_S):
        noise = rng.uniform(0.8, 1.2) * (10 if rng.random() < 0.05 else 1)
        median_ms = 8 * noise + median_per_hour * s / 3_600
        windows.append(Latency(s, median_ms, 40 * noise + p99_per_hour * s / 3_600))
    assert [each.column for each in judge_latency(windows) if not each.is_flat] == grown


def test_latency_ends_at_the_first_start_and_leaves_out_faults() -> None:
    told = Told()
    for number in range(900):
        sent_s = 100 + number / 20
        delay_s = 3.0 if 114 <= sent_s < 131 else 0.1 if number % 20 == 0 else 0.01
        window = Window(round(sent_s * 1_000))
        told.submissions.append(Submission(window, "", (), ((str(number),),)))
        told.runs.append(Run(str(number), 1, "w1", sent_s + delay_s))
        told.runs.append(Run(str(number), 2, "w2", sent_s + 10))
    windows = latencies(told, 100, [(115, 130)])
    assert [structs.astuple(each) for each in windows] == [
        pytest.approx((0, 10, 100)),
        pytest.approx((30, 10, 100)),
    ]


def effects(changed: dict[int, str]) -> list[str]:
    """Returns the lines of ten orders, with other effects for those in `changed`. Order n has its
    effects from second 100 * n on, one a second."""
    right = dict.fromkeys(range(8), "charge pack ship")
    right |= {8: "charge refund", 9: "charge pack refund"}
    return [
        f"{number} {name} {100 * number + position}"
        for number, names in (right | changed).items()
        for position, name in enumerate(names.split())
    ]


def test_the_right_effects_pass() -> None:
    assert orders.faults(10, effects({}), []) == []


@pytest.mark.parametrize(
    ("number", "names"),
    [(3, ""), (3, "charge ship"), (3, "charge pack"), (8, "charge"), (8, "charge pack ship")],
)
def test_a_lost_effect_fails_even_after_a_kill(number: int, names: str) -> None:
    (fault,) = orders.faults(10, effects({number: names}), [(0, 1_000)])
    assert fault.startswith(f"order {number} had the side effects [{names}] instead of")


def test_an_effect_may_repeat_only_if_a_worker_was_lost_when_it_ran() -> None:
    lines = effects({3: "charge pack pack ship"})
    assert orders.faults(10, lines, [(302, 310)]) == []
    assert len(orders.faults(10, lines, [(250, 260), (320, 330)])) == 1
    assert len(orders.faults(10, effects({3: "charge pack charge ship"}), [(0, 1_000)])) == 1


def test_two_holders_of_one_lock_fail() -> None:
    lines = ["1 charge 0.5", *effects({1: "pack ship"})]
    assert orders.faults(10, lines, []) == ["two orders held the lock account:0 at the same time"]
