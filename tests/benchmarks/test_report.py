"""The tables and the picture of the results."""

import xml.etree.ElementTree as ET

import pytest

from benchmarks import burst, requests, tasks
from benchmarks.report import svg
from benchmarks.turns import Turns

SVG = "{http://www.w3.org/2000/svg}"


def bursts(last: dict[str, tuple[float, ...]]) -> list[str]:
    samples = {
        name: [{"last": each, "first": 0.1, "all": 12.34, "store": 5.0} for each in turns]
        for name, turns in last.items()
    }
    return burst.report({1_000: Turns(samples)}).splitlines()


def test_a_peer_is_compared_with_the_jobguard_that_has_as_many_servers() -> None:
    lines = bursts(
        {
            burst.FLOOR: (2.0, 4.0),
            burst.THREE_NODES: (8.0, 18.0),
            "three servers": (10.0, 20.0),
            burst.ONE_NODE: (6.0, 12.0),
            burst.ONE_SERVER: (4.0, 8.0),
        }
    )
    assert "| 1,000 | a bare loop (the floor) | 3.00 s | – | – | 0.10 s |" in lines
    assert "| 1,000 | jobguard, three nodes | 13.0 s | 4.25 (4.00 to 4.50) | – | 0.10 s |" in lines
    assert "| 1,000 | three servers | 15.0 s | 5.00 (5.00 to 5.00) | 0.85 (0.80 to 0.90) | 0.10 s |" in lines
    one_server = next(line for line in lines if burst.ONE_SERVER in line)
    assert one_server.endswith("| 1.50 (1.50 to 1.50) | 0.10 s |")


def test_the_burst_has_the_cost_of_each_part() -> None:
    lines = bursts({burst.THREE_NODES: (8.0,)})
    assert "| 1,000 | jobguard, three nodes | 12.3 | – | – | – | 5.00 | – |" in lines


def test_tasks_are_compared_with_plain_celery() -> None:
    plain, guarded = {"rate": 600.0, "ms": 3.0}, {"rate": 150.0, "ms": 12.0, "pool": 2.0}
    lines = tasks.report(Turns({tasks.PLAIN: [plain] * 2, tasks.GUARDED: [guarded] * 2})).splitlines()
    ratios = "0.25 (0.25 to 0.25) | 4.00 (4.00 to 4.00)"
    assert f"| jobguard, guarded | 150 | 12.0 | {ratios} | – | 2.00 | – |" in lines


def test_noise_is_not_published_as_a_ratio() -> None:
    rates = {"etcd-now": (440.0, 440.0), "jobguard": (220.0, 880.0)}
    turns = Turns({kind: [{"rate": each} for each in turns] for kind, turns in rates.items()})
    lines = requests.report({("put", 1): turns}).splitlines()
    assert "| put | 1 | 550 | 440 | too noisy (0.50 to 2.00) | – | – |" in lines


def test_the_picture_draws_medians_and_ranges_to_scale() -> None:
    root = ET.fromstring(svg("a & b", {"jobguard": (3.0, 4.0, 8.0), "<peer>": (1.0,)}))
    ours, peer = (float(bar.attrib["width"]) for bar in root.iter(f"{SVG}rect"))
    line = next(root.iter(f"{SVG}line")).attrib
    assert ours == pytest.approx(4 * peer)
    assert float(line["x2"]) - float(line["x1"]) == pytest.approx(5 * peer)
    assert [text.text for text in root.iter(f"{SVG}text")] == [
        "a & b",
        "jobguard",
        "4.00 s",
        "<peer>",
        "1.00 s",
    ]
