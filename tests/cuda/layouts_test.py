"""Guards the overlap of each layout in experiments/overlap, with a model of fewer layers."""

import pytest

from experiments.overlap import run as study
from jaxdec.planning.audit import audit_run, build_for, targets
from tests.support.cuda_steps import as_in_training, overlap  # noqa: F401

pytestmark = [pytest.mark.cuda, pytest.mark.release]

# The other rows are baselines, or do not hide their transfers.
PUBLISHED = {case: line for case, line in study.results().items() if line.get("overlap", 0) > 0.5}


@pytest.mark.weekly(reason="repeats overlap_test.py and launches_test.py for the recipes' layouts")
@pytest.mark.parametrize("case", PUBLISHED, ids=lambda case: case.model.replace("`", ""))
def test_a_layout_keeps_its_overlap(case):
    target, config = targets.find(f"cuda:{case.row.target}"), case.config()
    if config.model.depth:
        config.model.depth = 18
    if config.model.layers:
        config.model.layers = 2
    run = case.run(target) if case.model == study.OWN else build_for(config, target)
    [step] = audit_run(run, target, run.program.phases[:1]).phases.values()
    assert overlap(step.schedule) >= 0.85 * PUBLISHED[case]["overlap"]
