"""The page on performance shows the stored runs, and nothing that they have not measured."""

from __future__ import annotations

import json
import re
from dataclasses import asdict, replace
from importlib import import_module

import pytest

from benchmarks import effect, growth, page, summary
from benchmarks.figures import OURS, Figure, Run, with_revisions
from benchmarks.main import DEFAULT

REVISION = "1234abcd"


def stored(parts: tuple[str, ...], rounds: int = 3) -> str:
    """Return a run in which ours has the value 30 for every goal and chart, and all others have 20."""
    goals = [goal for part in parts for goal in import_module(f"benchmarks.{part.replace('-', '_')}").GOALS]
    goals = with_revisions(goals, [REVISION])
    references = {goal.reference for goal in goals if goal.reference} | {goal.variant for goal in goals} - {
        OURS
    }
    references |= {effect.CDC, effect.RELAY}
    works = [goal.work for goal in goals]
    if "effect" in parts:
        measures = ("p50", *effect.STAGES, *effect.USERS)
        works += [effect.work(rate, measure) for rate in effect.RATES for measure in measures]
    figures = tuple(
        Figure(work, variant, (30 if variant.startswith(OURS) else 20,) * rounds)
        for work in dict.fromkeys(works)
        for variant in (OURS, *references)
    )
    return json.dumps([asdict(Run("make bench", "abcdef01", "2026-01-01", 2, 0.5, figures, tuple(goals)))])


def growth_run() -> Run:
    """Return a run in which the pause of `recover` has three rounds, and all else has one."""
    amounts = {
        growth.ROWS: ((100_000,), (2_000_000,)),
        growth.OUTBOX_BYTES: ((600,), (500,)),
        growth.INBOX_BYTES: ((200,), (100,)),
        growth.work("recover", growth.PAUSE): ((5, 4, 5), (6, 5, 7)),
        growth.work("audit", growth.BLOCKS): ((4000,), (80_000,)),
    }
    figures = tuple(
        Figure(work, size, rounds)
        for work, both in amounts.items()
        for size, rounds in zip((growth.SMALL, growth.LARGE), both, strict=True)
    )
    return Run("make bench ARGS=--only=growth", "abcdef01", "2026-01-02", 2, 1, figures, growth.GOALS)


def test_performance_page_charts_and_readme_match_the_stored_benchmark_runs() -> None:
    """If not, run `scripts/bench --page`."""
    wanted = page.generated(page.RUNS.read_text("utf-8"))
    assert [path.name for path, text in wanted.items() if path.read_text("utf-8") != text] == []
    assert set(page.IMAGES.glob("performance-*")) == wanted.keys() - {page.PAGE, page.README}


def test_a_full_benchmark_run_fills_the_performance_page_without_commit_hashes() -> None:
    texts = page.generated(page.with_run(stored(DEFAULT), growth_run()))
    text = texts[page.PAGE]
    assert summary.NOT_MEASURED not in text.lower()
    assert "| a backlog by CDC | **30 events/s** | tuned by hand: 20 events/s | 1.50 |" in text
    assert "at 0.5 times the full size" in text
    assert "| 50,000 |" in text
    assert set(re.findall(r"performance-\w+\.svg", text)) == {
        path.name for path in texts if path.suffix == ".svg"
    }
    assert [path for path, content in texts.items() if REVISION in content or "abcdef01" in content] == []


def test_readme_benchmark_table_has_one_figure_and_one_baseline_in_each_row() -> None:
    readme = page.generated(stored(DEFAULT))[page.README]
    rows = [line.split(" | ") for line in readme.split("\n") if "| **30 " in line]
    assert [re.findall(r"\d+", ours + baseline) for _, ours, baseline in rows] == [["30", "20"]] * 5


def test_performance_page_compares_handlers_with_a_local_and_a_distant_database() -> None:
    text = page.generated(stored(DEFAULT))[page.PAGE]
    for row in (summary.CONCURRENT, summary.BATCHES):
        for where in ("at 1 ms", "on loopback"):
            figures = (
                f"| {row.label}, database {where} | **30 events/s** | {row.references[0]}: 20 events/s |"
            )
            assert text.count(figures) == 1


def test_performance_page_shows_the_results_of_the_table_growth_benchmark() -> None:
    text = page.generated(page.with_run("[]", growth_run()))[page.PAGE]
    assert "the figure for 100,000 rows, and then that for 2,000,000" in text
    assert "| `recover` | 5 → 6 |  |  |  |" in text
    assert "| `audit` |  |  |  | 4,000 → 80,000 |" in text
    assert "| large size / small size | ≤ 1.5 | 1.25 (1.2 to 1.4), **met** |" in text
    assert "| 1,000 | 302 | 130 |" in text  # 604.8 million rows of 500 bytes, 1,296 million ids of 100


def test_a_new_benchmark_run_replaces_only_the_stored_figures_that_it_has_measured() -> None:
    [default] = map(Run.of, json.loads(stored(DEFAULT)))
    both = page.with_run(stored(DEFAULT), growth_run())
    assert list(map(Run.of, json.loads(both))) == [default, growth_run()]

    again = replace(default, day="2026-01-03")
    assert list(map(Run.of, json.loads(page.with_run(both, again)))) == [growth_run(), again]


def test_performance_page_marks_missing_figures_as_not_measured() -> None:
    texts = page.generated(stored(("jobs",)))
    assert texts[page.PAGE].count(f"| {summary.NOT_MEASURED} |") == len(summary.ROWS) - 1
    assert texts.keys() == {page.PAGE, page.README}


def test_a_single_round_benchmark_run_is_rejected_for_the_performance_page() -> None:
    with pytest.raises(ValueError, match="means nothing"):
        page.generated(stored(DEFAULT, rounds=1))
