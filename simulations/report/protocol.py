"""The protocol of an experiment, in sentences that a paper can quote."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from fl_lowrank import feedback
from fl_lowrank.compare.wording import capitalize, describe_seeds, format_count
from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import CompressionError
from fl_lowrank.types import Exact

from ..config import LIMIT_KEYS, NO_LIMIT, default_run_config
from ..server.strategy import STRATEGIES
from ..storage.results import PLACE_SETTINGS, predates_step_ahead
from .baseline import COMPRESSION_SETTINGS
from .frozen import FROZEN_NOTE, measure_frozen_share
from .summary import IDENTITY, Summary, list_swept_keys
from .task_line import describe_partition, remove_folders

type RunConfig = Mapping[str, Any]

_BYTES = (
    "The bytes are those of the encoded arrays in the training messages, with all "
    "indices, scales and headers of the codec. They exclude the clients' evaluation, "
    "metrics, and the overhead of Flower and the network."
)
_TABLE = (
    "The settings of this table vary, and the sentences above have the values of its "
    "first line."
)


def describe_protocol(summaries: Sequence[Summary]) -> str:
    """Describe the rows whose settings are known; return "" if there are none."""
    rows = [summary for summary in summaries if summary.settings]
    if not rows:
        return ""
    configs = [default_run_config() | dict(row.settings) for row in rows]

    def describe_first_row(*topics: Callable[[Summary, RunConfig], str]) -> list[str]:
        texts = (topic(rows[0], configs[0]) for topic in topics)
        return [f"{capitalize(text)}." for text in texts if text]

    sentences = describe_first_row(_describe_data, _describe_rounds, _describe_training)
    for topic in _describe_feedback, _describe_downlink, _describe_limits:
        texts = list(map(topic, rows, configs, strict=True))
        sentences += _name_exceptions(rows, texts, is_rare=topic is _describe_limits)
    sentences += describe_first_row(_describe_frozen, _describe_result)
    sentences.append(_BYTES)
    if any(measure_frozen_share(row.config) for row in rows):
        sentences.append(FROZEN_NOTE)
    if any(row.fit for row in rows):
        sentences.append(
            "In a row with a size, one parameter was fitted so that a client's mean "
            "message has that size, without regard to accuracy. Its value is the same "
            "in all rounds and seeds. The downlink's bytes were not made equal."
        )
    if table := _tabulate_differences(rows, configs):
        sentences.append(f"{_TABLE}\n\n{table}")
    return " ".join(sentences)


def _name_exceptions(
    rows: Sequence[Summary], texts: Sequence[str], *, is_rare: bool
) -> Iterator[str]:
    """Yield the text of most rows, and each other text with the rows that it is for.

    With `is_rare`, no text holds for the remaining rows, so each names its own.
    """
    pairs = list(zip(rows, texts, strict=True))
    for place, (text, _) in enumerate(Counter(filter(None, texts)).most_common()):
        if place == 0 and not is_rare:
            yield f"{capitalize(text)}."
            continue
        others = {row.shown.heading for row, own in pairs if own != text}
        names = (
            row.name if row.shown.heading in others else row.shown.heading
            for row, own in pairs
            if own == text
        )
        yield f"For {' and '.join(dict.fromkeys(names))}, {text}."


def _tabulate_differences(rows: Sequence[Summary], configs: Sequence[RunConfig]) -> str:
    """Tabulate the swept settings, and others in which the rows' training differs."""
    swept = list_swept_keys(rows)
    unlisted = (COMPRESSION_SETTINGS | PLACE_SETTINGS | {"seed"}) - set(swept)
    lines = [
        {key: _format_value(x) for key, x in config.items() if key not in unlisted}
        | {"num-rounds": str(row.num_rounds), "num-clients": str(row.num_clients)}
        | {"seeds": ", ".join(map(str, sorted(row.seeds)))}
        for row, config in zip(rows, configs, strict=True)
    ]
    keys = [key for key in lines[0] if len({x.get(key) for x in lines}) > 1]
    if not keys:
        return ""
    table = [keys, *([line.get(key, "") for key in keys] for line in lines)]
    if not set(keys) <= set(swept):  # otherwise all methods have run with each line
        names = "row", *(row.name for row in rows)
        table = [[name, *cells] for name, cells in zip(names, table, strict=True)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    texts = (
        "   ".join(map(str.ljust, cells, widths, strict=True)).rstrip()
        for cells in table
    )
    return "\n".join(dict.fromkeys(texts))


def _format_value(value: object) -> str:
    return f"{value:g}" if isinstance(value, float) else remove_folders(str(value))


def _describe_data(row: Summary, config: RunConfig) -> str:
    data = remove_folders(config["dataset"])
    if total := sum(map(sum, row.label_counts)):
        data = f"{total:,} samples of {data}"
    clients = format_count(row.num_clients, "client") if row.num_clients else "clients"
    text = (
        f"the model {remove_folders(config['model'])} is trained on {data}, divided "
        f"among {clients} by the {describe_partition(config)}"
    )
    if config["held-out"]:
        share = _format_share(config["held-out"])
        text += f"; each client holds out {share} of its samples"
    return text


def _describe_rounds(row: Summary, config: RunConfig) -> str:
    name, details = config["strategy"], []
    if name in STRATEGIES and STRATEGIES[name].lr_name:
        details.append(f"server learning rate {config['server-lr']:g}")
    if name == "fedprox":
        details.append(f"mu {config['proximal-mu']:g}")
    strategy = remove_folders(name) + (f" ({', '.join(details)})" if details else "")
    text = f"the server runs {format_count(row.num_rounds, 'round')} of {strategy}"
    if name == "fedbuff":
        return (
            f"{text}, with {config['concurrency']} concurrent clients and "
            f"{config['buffer-size']} updates in each"
        )
    share = config["fraction-train"]
    clients = "all clients" if share == 1 else f"{_format_share(share)} of the clients"
    return f"{text}, with {clients} in each"


def _describe_training(_: Summary, config: RunConfig) -> str:
    length = format_count(config["local-epochs"], "epoch")
    if config["local-steps"]:
        length = format_count(config["local-steps"], "step")
    details = [f"batch size {config['batch-size']}", f"learning rate {config['lr']:g}"]
    if (factor := config["lr-end-factor"]) != 1:
        details[-1] += f" with cosine decay to {factor * config['lr']:g}"
    if (decay := config["lr-decay"]) != 1:
        details[-1] += f" times {decay:g} per round"
    if norm := config["max-grad-norm"]:
        details.append(f"gradients clipped to norm {norm:g}")
    if config["optimizer"] == "adamw":
        name = "AdamW"
        details += "weight decay 0.01", f"moments={config['moments']}"
    else:
        name, keys = "SGD", ("momentum", "weight-decay")
        details += (f"{x.replace('-', ' ')} {config[x]:g}" for x in keys if config[x])
    if config["augment"] != "none":
        details.append(f"augmentation {config['augment']}")
    if config["precision"] != "float32":
        details.append(f"{config['precision']} products")
    return (
        f"in a round, a client trains for {length} with {name} ({', '.join(details)})"
    )


def _describe_feedback(row: Summary, config: RunConfig) -> str:
    if config["uplink"] in (IDENTITY, "none") and not row.is_limited:
        return ""
    try:
        method = feedback.named(config["feedback"])
    except CompressionError:  # a folder of another release
        return f"clients use the error feedback {config['feedback']}"
    if isinstance(method, feedback.Plain):
        return "clients use no error feedback"
    if isinstance(method, feedback.ByName):
        method = feedback.ByName(
            tuple((x, _fill_ahead(f, row)) for x, f in method.rules)
        )
    method = _fill_ahead(method, row)
    if not isinstance(method, feedback.EF):
        return f"clients use the error feedback {method}"
    if not method.ahead:
        return f"clients use classic error feedback, {method}"
    return (
        f"clients use step-ahead error feedback, {method}: unlike in classic error "
        f"feedback, they add {_format_share(method.ahead)} of their residual to the "
        "model before they train"
    )


def _fill_ahead(method: feedback.Feedback, row: Summary) -> feedback.Feedback:
    """Spell out the step ahead of ``ef``, which a run config omits by default."""
    if not isinstance(method, feedback.EF) or predates_step_ahead(row.config):
        return method
    return method.fitted(Exact())


def _describe_downlink(row: Summary, config: RunConfig) -> str:
    spec = config["downlink"]
    # With auto, a lossless uplink or a tiny model leaves the downlink uncompressed.
    is_whole = row.reference_down and not row.has_compressed_downlink
    is_plain = config["uplink"] == IDENTITY or is_whole
    if config["uplink"] == "none" or spec == IDENTITY or (spec == AUTO and is_plain):
        return "the downlink is not compressed"
    if spec in (AUTO, "true"):
        spec = f"fl-lowrank's {config['preset']} preset"
    first = (
        "is built from the seed" if config["initial-model"] == "seed" else "counts too"
    )
    return (
        f"the downlink sends the model's changes, compressed with {spec}; the initial "
        f"model {first}"
    )


def _describe_limits(row: Summary, config: RunConfig) -> str:
    if not row.is_limited:
        return ""
    limits = " and ".join(
        f"{key.removesuffix('-limit')} at most {int(config[key]):,} bytes"
        for key in LIMIT_KEYS
        if config[key] != NO_LIMIT
    )
    return (
        f"{_format_share(config['limited-fraction'])} of the clients {limits} per round"
    )


def _describe_frozen(row: Summary, _: RunConfig) -> str:
    share = measure_frozen_share(row.config)
    return f"frozen parameters are {share:.1%} of the model's bytes" if share else ""


def _describe_result(row: Summary, _: RunConfig) -> str:
    seeds = f", with {describe_seeds(row.seeds)}" if row.seeds else ""
    if row.is_text:
        return f"the loss is that of the final global model on the test set{seeds}"
    if row.num_averaged == 1:
        return f"the accuracy is that of the final global model on the test set{seeds}"
    return (
        f"the accuracy is the mean of the global model's last {row.num_averaged} "
        f"evaluations on the test set{seeds}"
    )


def _format_share(share: float) -> str:
    return f"{100 * share:g}%"
