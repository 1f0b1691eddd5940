"""Warnings about costly settings and app behavior, each logged once per run."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from logging import WARNING

from fl_lowrank.feedback import EF, named
from fl_lowrank.flower.internals import log
from fl_lowrank.model.codec import ModelCodec

from .error_floor import WINDOW, ErrorFloorDetector
from .matching import PendingRequest
from .replies import ParsedReply

_SEVERAL = (
    "%s: %s receives several models at once, which are therefore sent uncompressed; to "
    "compress them, send them in one message"
)
#: With a larger NMSE per update, the first rounds learn noticeably less.
_HIGH_NMSE = 0.4
_SMALL_BUDGET = (
    "%s: %s defers %.0f%% of each update's squared norm to later rounds. If that slows "
    "down training, %s sends more"
)
_ERROR_FLOOR = (
    "%s: the global model has made hardly any progress for %s rounds, but still "
    'changes by %.2g%% of its norm per round. With non-IID data, feedback="ef" stalls '
    'at such an error floor. If the fit must be more precise, use feedback="efdiana" '
    'or "ef21", which converge with about the same traffic. Noise from local training, '
    "such as minibatch noise, needs a lower learning rate instead"
)
#: An update with a smaller NMSE is practically lossless, and causes no error floor.
_NEGLIGIBLE_NMSE = 1e-4
#: Arrays below this number of entries, or this fraction of the model, are not reported.
_MIN_ENTRIES, _MIN_FRACTION = 100, 0.01
#: Warnings about models that the downlink does not compress, by reason. Each names the
#: arrays, because other messages of the same run may well be compressed.
_UNCOMPRESSED = {
    "own": (
        "%s: clients receive different models, or different parts of one, in the same "
        "round. The downlink compresses only a model that most clients share, so the "
        "other models (%s) are sent uncompressed"
    ),
    "turns": (
        "%s: clients receive several models in turn. The downlink compresses the "
        "deltas of one model, so the other models (%s) are sent uncompressed"
    ),
    "lossless": (
        "%s: messages with %s are sent to clients uncompressed, because most of their "
        "bytes must be lossless, or come from clients losslessly. Messages with other "
        "arrays are still compressed lossily, unless exact=[...] lists those arrays"
    ),
}
#: Uncompressed models below this total size in bytes are not reported.
_SMALL_MODEL = 1 << 14
#: Warnings about arrays with a special encoding, by the reason that the client reports.
_LOSSLESS = {
    "own": (
        "%s: what %s returns in %s does not depend on the model that it received, so "
        "these arrays are sent losslessly. If every client keeps its own copy, "
        "personal=[...] saves their bytes; if the server uses them, change nothing"
    ),
    "changes": (
        "%s: %s returns deltas instead of new values in %s; these arrays are "
        "compressed as deltas"
    ),
    "other": (
        "%s: %s derived %s from received arrays with other names, so these arrays are "
        "sent losslessly; to save their bytes, return each array under the name that "
        "it was received with"
    ),
    "new": (
        "%s: %s returns %s losslessly, because it did not receive such arrays. If the "
        "server sums them, as it does deltas of control variates, a rule in uplink= "
        "for their names, each followed by *, saves their bytes; otherwise change "
        "nothing"
    ),
    "symmetric": (
        "%s: %s sends %s losslessly, because these matrices are symmetric; compressed "
        "covariance matrices might not stay positive definite"
    ),
    "positive": (
        "%s: %s sends %s losslessly, because all their values are positive and "
        "compression would distort some of them badly; a variance could become "
        "negative. If that is harmless, a rule for their names in uplink= saves their "
        "bytes"
    ),
    "uneven": (
        "%s: %s quantizes each entry of %s relative to its own magnitude, because a "
        "shared quantization step would round most entries to zero. Standardizing the "
        "input features would save bytes"
    ),
    "moments": (
        "%s: %s sends %s losslessly, because they look like an optimizer's second "
        "moments, which must not be zero where the first moments are nonzero"
    ),
    "squares": (
        "%s: %s sends %s losslessly, because they look like means and mean squares, "
        "from which a variance is computed as a small difference"
    ),
    "ruled": (
        "%s: on %s, the rule in uplink= for %s does harm: these arrays do not depend "
        "on the received model, or become negative when compressed; exact=[...] with "
        "these names sends them losslessly"
    ),
}


@dataclass
class Advice:
    """Warns about what a setting costs, and names a better one.

    Attributes
    ----------
    who : str
        Name of the strategy or wrapper, which prefixes each warning.
    """

    who: str = "Compressed"
    _logged: set[str] = field(default_factory=set)
    _floor: ErrorFloorDetector = field(default_factory=ErrorFloorDetector)

    def warn_once(self, text: str, *about: object) -> None:
        """Log a warning, unless the same template has been logged before."""
        if text not in self._logged:
            self._logged.add(text)
            log(WARNING, text, self.who, *about)

    def warn_of_several_models(self, client: str) -> None:
        """Warn that a client receives several models at once, all uncompressed."""
        self.warn_once(_SEVERAL, client)

    def warn_of_small_budget(self, codec: ModelCodec, error: float) -> None:
        """Warn if the byte budget is so small that it slows down training."""
        asked = codec.common
        if asked is not None and asked.nmse is None and error > _HIGH_NMSE:
            better = replace(asked, nmse=_HIGH_NMSE / 2.0)
            self.warn_once(_SMALL_BUDGET, asked, 100.0 * error, better)

    def warn_of_error_floor(self, answer: ParsedReply) -> None:
        """Warn if classic error feedback keeps the model from converging."""
        asked, nmse = answer.asked, answer.reply.manifest.nmse
        if _ERROR_FLOOR in self._logged or not isinstance(
            named(asked.request.feedback), EF
        ):
            return
        jitter = self._floor.observe(asked.round, asked.client, asked.sent.views)
        if not jitter:
            return
        reports_nmse = ModelCodec(asked.request.codec).common is not None
        if nmse > _NEGLIGIBLE_NMSE if reports_nmse else answer.lossy_names:
            self.warn_once(_ERROR_FLOOR, WINDOW, 100.0 * jitter)

    def warn_of_uncompressed_models(
        self, reason: str, asked: Collection[PendingRequest]
    ) -> None:
        """Warn that the downlink sends large models uncompressed, and why.

        The first occurrence is ignored, because it may be an exception, such as a
        return to an earlier, better model.
        """
        size = sum(about.sent.num_bytes for about in asked)
        is_first = reason not in self._logged
        self._logged.add(reason)
        if size >= _SMALL_MODEL and not is_first:
            self.warn_once(
                _UNCOMPRESSED[reason],
                format_array_names([*next(iter(asked)).sent.arrays]),
            )

    def warn_of_lossless_arrays(self, answer: ParsedReply) -> None:
        """Warn about a reply's large arrays that are sent losslessly, and say why."""
        layout = answer.parts.layout
        least = _MIN_FRACTION * sum(t.numel for t in layout.values())
        by_reason = dict[str, list[str]]()
        for name, t in layout.items():
            encoding = answer.reply.manifest.encoding_of(name)
            is_new = encoding.mode == "exact" and name not in answer.asked.sent.arrays
            reason = "new" if is_new else encoding.why
            is_large = t.numel >= max(_MIN_ENTRIES, least)
            if name not in self._logged and (is_large or reason == "ruled"):
                by_reason.setdefault(reason, []).append(name)
        for reason, names in by_reason.items():
            if reason in _LOSSLESS:
                self._logged.update(names)
                about = answer.asked.client, format_array_names(names)
                log(WARNING, _LOSSLESS[reason], self.who, *about)


def format_array_names(names: Sequence[str]) -> str:
    """Format the first five array names for the log."""
    return ", ".join(map(repr, names[:5])) + (", ..." if names[5:] else "")
