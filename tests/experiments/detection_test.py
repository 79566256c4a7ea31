"""Checks the scenes, the detector and the score of the study of object detection."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from experiments import study as studies
from experiments.vision_variety.detection import detector, precision, run, scenes

A, B, ELSEWHERE = (0, 0, 10, 10), (20, 0, 30, 10), (0, 20, 10, 30)


def score(truth, found):
    """Scores scenes that are lists of (box, class, mask) and of (box, class, score)."""

    def columns(rows):
        return [np.array([[x[i] for x in row] for row in rows]) for i in range(3)]

    wanted = dict(zip(("boxes", "classes", "mask"), columns(truth), strict=True))
    return precision.average_precision(detector.Detections(*columns(found)), wanted)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        pytest.param([(A, 0, 0.9), (B, 0, 0.8)], 1, id="both"),
        pytest.param([(A, 0, 0.9)], 51 / 101, id="one missed"),
        pytest.param([(A, 0, 0.9), (B, 1, 0.8)], 51 / 101, id="wrong class"),
        pytest.param([(A, 0, 0.9), (B, 0, 0.0)], 51 / 101, id="padded detection"),
        pytest.param([(A, 0, 0.9), (B, 0, 0.8), (ELSEWHERE, 0, 0.7)], 1, id="false last"),
        pytest.param([(A, 0, 0.8), (B, 0, 0.7), (ELSEWHERE, 0, 0.9)], 2 / 3, id="false first"),
        pytest.param([(A, 0, 0.7), (A, 0, 0.9), (B, 0, 0.6)], (51 + 50 * 2 / 3) / 101, id="twice"),
        pytest.param([(ELSEWHERE, 0, 0.9)], 0, id="only the padded box"),
    ],
)
def test_average_precision_of_two_boxes(found, expected):
    """Of the 101 levels of recall, the first box reaches 51, and the second the other 50."""
    truth = [(A, 0, True), (B, 0, True), (ELSEWHERE, 0, False)]
    np.testing.assert_allclose(score([truth], [found]), expected)


@pytest.mark.parametrize(("height", "thresholds"), [(4.9, 0), (5, 1), (7.2, 5), (10, 10)])
def test_a_box_counts_up_to_its_overlap(height, thresholds):
    found = score([[(A, 0, True)]], [[((0, 0, 10, height), 0, 0.9)]])
    assert found.tolist() == [1] * thresholds + [0] * (10 - thresholds)


def test_scenes_are_ranked_together_and_classes_count_equally():
    """Class 0 has a miss and then a hit of its three boxes, and class 1 is found."""
    truth = [[(A, 0, True), (B, 1, True)], [(B, 0, True), (ELSEWHERE, 0, True)]]
    found = [[(A, 0, 0.5), (B, 1, 0.4)], [(A, 0, 0.9), (A, 2, 0.8)]]
    np.testing.assert_allclose(score(truth, found), (34 / 101 / 2 + 1) / 2)


def test_the_splits_share_no_digit():
    splits = [{x.tobytes() for x in split.images} for split in scenes.splits().values()]
    assert [len(x) for x in splits] == [1150, 287, 360]
    assert len(set().union(*splits)) == 1797


def test_boxes_are_tight_around_all_ink_and_do_not_overlap():
    digits = scenes.splits()["test"]
    sevens = digits.take(digits.labels == 7)
    found = scenes.compose(sevens, 50, np.random.default_rng(0), noise=0)
    assert set(found["mask"].sum(axis=1)) == {1, 2, 3, 4}
    assert set(found["classes"][found["mask"]]) == {7}
    for image, boxes, mask in zip(found["image"], found["boxes"], found["mask"], strict=True):
        covered = np.zeros(image.shape, int)
        for left, top, right, bottom in boxes[mask].astype(int):
            ink = image[top:bottom, left:right]
            assert all(edge.any() for edge in (ink[0], ink[-1], ink[:, 0], ink[:, -1]))
            covered[top:bottom, left:right] += 1
        assert covered.max() == 1
        assert not image[covered == 0].any()


def test_outputs_without_a_loss_are_detected_as_the_true_boxes():
    """A box of 8 × 16 pixels has its centre at (9, 14), in column 2 and row 3. One is padding."""
    box, cell = [5.0, 6.0, 13.0, 22.0], 3 * 8 + 2
    centres, logits, codes = np.full((1, 64), -30.0), np.zeros((1, 64, 10)), np.zeros((1, 64, 4))
    centres[0, cell], logits[0, cell, 7], codes[0, cell] = 30, 30, (-0.25, 0, 0, np.log(2))
    centres[0, cell + 1] = -20
    batch = {
        "image": np.zeros((1, 32, 32, 1)),
        "boxes": np.array([[box, [0, 0, 0, 0]]]),
        "classes": np.array([[7, 0]]),
        "mask": np.array([[True, False]]),
    }

    def model(images):
        return jnp.asarray(centres), jnp.asarray(logits), jnp.asarray(codes)

    loss = jax.jit(lambda batch: detector.loss(model, batch))
    assert loss(batch) == pytest.approx(0, abs=1e-6)
    assert loss(batch | {"classes": np.array([[3, 0]])}) == pytest.approx(30)
    boxes, classes, scores = (x[0] for x in detector.detect(model, batch["image"]))
    np.testing.assert_allclose(boxes[0], box, atol=1e-5)
    assert (classes[0], scores[0]) == (7, pytest.approx(1))
    assert scores[1] < 1e-12  # The neighbouring cell is suppressed.


def test_no_best_rate_is_at_the_edge():
    assert not any(outcome.edges for outcome in run.study.outcomes().values())


@pytest.mark.slow
@pytest.mark.weekly(reason="a long study, whose loss and score the other tests check")
def test_a_short_run_learns_to_detect_and_is_not_repeated(tmp_path, monkeypatch):
    for name, value in dict(BATCH=64, STEPS=300, NODE_SCENES=256, TEST_SCENES=200).items():
        monkeypatch.setattr(run, name, value)
    overrides = run.study.cells["DecentLaM"].at(0.005, seed=1)
    run.record([overrides, overrides], tmp_path)
    [line] = studies.read_lines(tmp_path)
    assert line["eval/ap50"] > 0.3
