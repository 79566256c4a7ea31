"""Made-up runs, for the tests of tuning, tables and figures."""

from ml_collections import ConfigDict

from jaxdec.studies.outcome import RATE, SPLIT, Outcome


def run(*losses, seed=0, rate=0.1, tunes=False, summary=(), **settings):
    """Returns a run with these losses at steps 10 and 20. With fewer, it is unfinished."""
    config = ConfigDict({"steps": 20, "seed": seed, "batch_size": 8})
    settings |= {RATE: rate} | ({SPLIT: 0.1} if tunes else {})
    if losses == (None,):
        return Outcome(config, {}, {}, settings, "diverged", tunes)
    speed = {"steps_per_second": 2, "tokens_per_second": 200}
    final = {"steps": 20, "eval/loss": losses[1], **speed, **dict(summary)} if losses[1:] else {}
    history = {"eval/loss": dict(zip((10, 20), losses, strict=False))} if losses else {}
    return Outcome(config, history, final, settings, None, tunes)
