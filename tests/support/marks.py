"""Marks for tests that do on purpose what jaxdec warns of, and the rules of when a test runs."""

import fnmatch

import pytest

TRACED_ROUNDS = pytest.mark.filterwarnings("ignore:gossip on .* cannot overlap")


# These are prefixes of paths. `make test` runs the fast tests of the core.
CORE = (
    "tests/algorithms/",
    "tests/analysis_",
    "tests/compat/",
    "tests/gossip/",
    "tests/identity/",
    "tests/loop/",
    "tests/nodes/",
    "tests/run/",
    "tests/topology/",
    "tests/trainer/",
    "tests/xla/",
)
# These parts rarely change, so CI runs only their fast tests and those marked `in_ci`.
STABLE = (
    "tests/contrib/finetuning/finetune_",
    "tests/contrib/peers/",
    "tests/experiments/",
)
# These are the other tests of peers, fine-tuning and the host engine. `make test-release` runs the
# slow ones, and CI only those that are marked `in_ci`.
BEFORE_RELEASE = (
    "tests/contrib/finetuning/pretrained_",
    "tests/contrib/finetuning/quantization_",
    "tests/contrib/host_engine/",
    "tests/contrib/peers/replica_",
    "tests/engines/disks_",
    "tests/engines/mpi_features_",
    "tests/interop/transformers_",
)
SLOW_DOCTESTS = tuple(
    f"jaxdec/{name}/"
    for name in (
        *("config", "contrib/finetuning/models", "loop", "models", "planning", "run", "studies"),
        *("tools", "workdir"),
    )
)


def apply_by_path(test):
    """Adds the marks that follow from the file of a test."""

    def has(*names):
        return any(map(test.get_closest_marker, names))

    if test.nodeid.startswith(SLOW_DOCTESTS):
        test.add_marker("slow")
    if test.nodeid.startswith("tests/compat/"):
        test.add_marker("oldest")
    is_moved = has("slow", "hosts", "torch") and not has("in_ci", "weekly")
    if test.nodeid.startswith(BEFORE_RELEASE) and is_moved:
        test.add_marker("weekly")
        test.add_marker("release")
    if test.nodeid.startswith(STABLE) and has("slow", "hosts") and not has("in_ci", "weekly"):
        test.add_marker("weekly")
    if test.nodeid.startswith(CORE) and not has("slow", "weekly", "hosts", "cuda", "torch"):
        test.add_marker("quick")


def apply_weekly(cases):
    """Leaves `weekly("id", ...)` on those cases of a function whose ids match a pattern.

    Raises:
      ValueError: A pattern matches no case, or no case would run in CI and no reason is given.
    """
    marks = [mark for case in cases for mark in case.iter_markers("weekly")]
    if listed := next((mark for mark in marks if mark.args), None):
        for pattern in listed.args:
            if not fnmatch.filter([case.callspec.id for case in cases], pattern):
                raise ValueError(f"weekly({pattern!r}) matches no case of {cases[0].originalname}")
        for case in cases:
            if not any(fnmatch.fnmatchcase(case.callspec.id, x) for x in listed.args):
                case.own_markers.remove(listed)
    is_left_out = cases and all(case.get_closest_marker("weekly") for case in cases)
    if is_left_out and not any("reason" in mark.kwargs for mark in marks):
        raise ValueError(
            f"{cases[0].originalname} would never run in CI; keep one case there, or give "
            "weekly(reason=...) the test that it repeats"
        )
