"""The table and the plot of a run."""

import xml.etree.ElementTree as ET

import pytest

from benchmarks.midnight import FLOOR, OURS, WORK
from benchmarks.plan import FULL
from benchmarks.plot import LABEL_WIDTH, svg
from benchmarks.report import markdown
from benchmarks.results import Results, Row

SVG = "{http://www.w3.org/2000/svg}"


@pytest.fixture
def results() -> Results:
    results = Results()
    for ours, etcds in ((12_000.0, 10_000.0), (9_000.0, 10_001.0), (12_001.0, 9_000.0)):
        results.record(Row("put", 64), "jobguard", {"rate": ours, "p50": 5.0, "p99": 12.34})
        results.record(Row("put", 64), "etcd", {"rate": etcds, "p50": 5.0, "p99": 20.0})
    for keys, rate in ((1_000, 12_000.0), (1_000_000, 11_000.0)):
        sample = {"rate": rate, "p50": 5.0, "p99": 12.0, "memory": 400.4}
        results.record(Row("put with live keys", keys), "jobguard", sample)
    results.record(Row("lock + unlock", 1), "PySyncObj", {"rate": 4.9, "p50": 203.0, "p99": 240.0})
    results.record(Row("Celery task", 2), "plain Celery", {"rate": 1000.0, "p50": 2.0, "p99": 5.0})
    results.record(Row("takeover after kill -9", 2), "redbeat", {"seconds": 1499.9})
    return results


def test_the_report_has_the_medians_and_what_they_are_worth(results: Results) -> None:
    lines = markdown(FULL, results, [("Python", "3.11")]).splitlines()
    assert "| put | 64 | 10,000 | 12,000 | 1.20 × | 5.00 / 20.0 | 5.00 / 12.3 |" in lines
    assert "| put with live keys | 1,000,000 | – | 11,000 | – | – / – | 5.00 / 12.0 | – | 400 |" in lines
    assert "| PySyncObj | 4.90 | 203 / 240 |" in lines
    assert "| plain Celery | 1,000 | 2.00 / 5.00 |" in lines
    assert "| takeover after kill -9 | redbeat | 1,500 |" in lines
    assert "| Python | 3.11 |" in lines


def test_the_report_opens_with_the_jobs_and_shows_a_peer_that_did_not_finish(results: Results) -> None:
    row = Row(WORK, 10_000)
    results.record(row, FLOOR, {"begun": 10_000, "seconds": 10.0})
    results.record(row, OURS, {"begun": 10_000, "seconds": 25.0, "first": 0.2, "store": 3.0, "memory": 150})
    results.record(row, "redbeat", {"begun": 5_525, "first": 1.0, "beat": 7.0})
    lines = markdown(FULL, results, []).splitlines()
    assert next(line for line in lines if line.startswith("## ")) == "## Many jobs that are due at once"
    assert "| 10,000 | jobguard | 25.0 s | 2.50 × | 0.20 | – | – | 3.00 |" in lines
    assert "| 10,000 | redbeat | 5,525 had begun after 120 s | – | 1.00 | 7.00 | – | – |" in lines
    assert "5,525 had begun after 120 s" in svg(results)


def test_another_build_has_its_own_table(results: Results) -> None:
    results.record(Row("put", 64), "jobguard on Python 3.14", {"rate": 15_000.0, "p50": 4.0, "p99": 11.0})
    lines = markdown(FULL, results, []).splitlines()
    title = lines.index("## Requests to jobguard on Python 3.14")
    assert "| put | 64 | 10,000 | 15,000 | 1.50 × | 5.00 / 20.0 | 4.00 / 11.0 |" in lines[title:]


def test_what_was_not_measured_has_no_table(results: Results) -> None:
    assert "## Watch" not in markdown(FULL, results, [])
    assert "## Requests" not in markdown(FULL, Results(), [])


def test_the_plot_draws_bars_to_scale(results: Results) -> None:
    root = ET.fromstring(svg(results))
    bars = [float(bar.get("width", "")) for bar in root.iter(f"{SVG}rect")]
    ratio, few, many = bars
    (equal,) = (line for line in root.iter(f"{SVG}line") if line.get("class") == "equal")
    assert float(equal.get("x1", "")) == pytest.approx(LABEL_WIDTH + ratio / 1.2, abs=0.2)
    assert many / few == pytest.approx(11 / 12, abs=0.01)
    words = [text.text for text in root.iter(f"{SVG}text")]
    assert "put, 64" in words
    assert "1.20 ×  (12,000 /s)" in words


def test_the_plot_of_nothing_is_a_picture_too() -> None:
    assert ET.fromstring(svg(Results())).tag == f"{SVG}svg"
