"""Says below a table which models it reports, and what else sets its runs apart."""

from collections.abc import Mapping, Sequence

from jaxdec.studies import kept_models, schedule_changes
from jaxdec.studies.outcome import Outcome


def of_study(
    reported: Mapping[str, Sequence[Outcome]], every: Mapping[str, Sequence[Outcome]]
) -> list[str]:
    """Returns sentences about the `reported` runs among `every` run. Both are listed by label.

    A sentence names its labels, unless it holds for all that have a finished run.
    """
    finished = {label: [run for run in runs if run.summary] for label, runs in reported.items()}
    has_kept = any(run.decisions.kept_step is not None for x in finished.values() for run in x)
    labels: dict[str, list[str]] = {}
    for label, runs in finished.items():
        sentences = [kept_models.description(runs)] if has_kept and runs else []
        if any(map(kept_models.is_stopped_by_test, runs)):
            sentences.append("Stopped early by the test set")
        changes = (change for run in every[label] for change in run.schedule_changes)
        for sentence in dict.fromkeys([*sentences, *map(schedule_changes.sentence, changes)]):
            labels.setdefault(sentence, []).append(label)
    everyone = {label for label, runs in finished.items() if runs}
    return [
        f"{text}." if everyone <= set(names) else f"{text} ({', '.join(map(str, names))})."
        for text, names in labels.items()
    ]
