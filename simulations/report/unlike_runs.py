"""Footnotes on runs that a report combines, although they were trained differently."""

from collections.abc import Iterator, Mapping, Sequence

from .summary import Summary

_RATES = ("lr", "server-lr")
#: What the rows of a decentralised experiment share, unless a flag changed some rows.
_GRAPH_TRAINING = ("model", "epochs", "lr", "momentum", "warmup-epochs", "milestones")


def describe_unlike_runs(summaries: Sequence[Summary]) -> Iterator[str]:
    """Name differences in the seeds' rounds, the rates, and the user's files."""
    for summary in summaries:
        lengths = (f"{rounds[-1]['round']:g}" for rounds in summary.runs)
        by_seed = dict(zip(_name_runs(summary), lengths, strict=True))
        if groups := format_groups(by_seed):
            yield (
                f"{summary.name}: the seeds differ in number of rounds: {groups}. The "
                "row shows only the rounds that all seeds have."
            )
    for key in _GRAPH_TRAINING if any(s.graph for s in summaries) else _RATES:
        values = {s.name: str(s.settings[key]) for s in summaries if key in s.settings}
        is_labelled = all(key in s.facets.sweep for s in summaries if s.name in values)
        if not is_labelled and (groups := format_groups(values)):
            yield f"The rows differ in --{key}: {groups}."
    yield from _describe_file_versions(summaries)


def format_groups(values: Mapping[str, str]) -> str:
    """List each value with the names that have it; return "" if all are equal."""
    names: dict[str, list[str]] = {}
    for name, value in values.items():
        names.setdefault(value, []).append(name)
    if len(names) < 2:
        return ""
    return "; ".join(f"{value} ({', '.join(group)})" for value, group in names.items())


def _describe_file_versions(summaries: Sequence[Summary]) -> Iterator[str]:
    hashes: dict[str, dict[str, str]] = {}
    for summary in summaries:
        for run, files in zip(_name_runs(summary), summary.file_versions, strict=False):
            for file, versions in files.items():
                for since, digest in versions.items():
                    part = f"{summary.name} with {run}"
                    if len(set(versions.values())) > 1:
                        part += f" from round {since:g}"
                    hashes.setdefault(file, {})[part] = f"hash {digest[:8]}"
    for file, by_part in hashes.items():
        if groups := format_groups(by_part):
            yield f"{file} has changed, so the runs differ in their code: {groups}."


def _name_runs(summary: Summary) -> list[str]:
    if summary.seeds:
        return [f"seed {seed}" for seed in summary.seeds]
    return [f"run {number + 1}" for number in range(len(summary.runs))]
