"""The tables of the papers' sweeps, and the README's figure, show the stored runs."""

import pytest
import scipy.stats

from experiments import three_papers

CHARACTERS = three_papers.PANELS[0]._replace(
    title="characters", file="accumulated_adam/characters.csv", column="algorithm.b2"
)


@pytest.mark.parametrize("panel", [*three_papers.PANELS, CHARACTERS], ids=lambda x: x.title)
def test_a_table_has_the_mean_and_error_of_three_seeds(panel):
    readme = (three_papers.HERE / panel.file).with_name("README.md").read_text()
    for method, by_column in panel.samples().items():
        row = next(x for x in readme.splitlines() if x.startswith(f"| {method} |"))
        cells = [x.strip("* ") for x in row.replace(",", "").split("|") if "±" in x]
        first = len(by_column) * (panel.partition == "dirichlet")
        for column, cell in zip(sorted(by_column), cells[first:], strict=False):
            scores, digits = by_column[column], len(cell.rpartition(".")[2])
            assert len(scores) == 3
            assert cell == f"{scores.mean():.{digits}f} ± {scipy.stats.sem(scores):.{digits}f}"


def test_the_figure_draws_each_method_in_each_column():
    drawn = [[len(x[0].get_xdata()) for x in axes.containers] for axes in three_papers.plot().axes]
    assert drawn == [[3] * 3, [4] * 4, [3] * 4, [3] * 4]
