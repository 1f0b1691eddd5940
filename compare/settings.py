"""The settings of a comparison: those that are given, and those that are fitted."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from .equal_bytes.fitting import RowFit, RowFitter
from .equal_bytes.sizes import SizedUplink
from .imports import Import
from .paper.facets import Facets
from .record import DEFAULTS, RunRecord, compute_message_bytes
from .storage.out_folder import name_files

#: The setting whose runs give the size of ``--uplink-bytes auto``.
DEFAULT = "default"

type _Runs = Mapping[str, Sequence[RunRecord]]


@dataclass(frozen=True)
class Setting:
    """One compared setting: what it is called, and its arguments of ``Compressed``."""

    facets: Facets
    arguments: dict[str, str]

    def with_feedback(self, feedback: str) -> Setting:
        """Return the setting with an error-feedback method; "" keeps the app's."""
        if not feedback:
            return self
        facets = replace(self.facets, feedback=feedback)
        return Setting(facets, self.arguments | {"feedback": feedback})

    def name_key(self, imports: Sequence[Import]) -> str:
        """Return what identifies the setting across calls."""
        return name_files(self.facets.label, self.arguments, imports)


def name_own_method(arguments: Mapping[str, str]) -> Facets:
    """Name the compressors that an app selects itself, as other settings are named."""
    changed = {key: x for key, x in arguments.items() if x != DEFAULTS[key]}
    method = changed.pop("uplink", "") or changed.pop("preset", DEFAULT)
    return Facets(", ".join([method, *(f"{key}={x}" for key, x in changed.items())]))


@dataclass
class SizedSettings:
    """Fits and corrects the settings of ``--uplink-bytes``.

    Attributes
    ----------
    common : Mapping
        The other arguments of ``Compressed`` in all these settings.
    feedback_methods : Sequence of str
        Each uplink runs with each of these, as in `Setting.with_feedback`.
    fits : dict
        The fits by `Setting.name_key`, which may include those of earlier calls.
    """

    uplinks: Sequence[SizedUplink]
    common: Mapping[str, str]
    feedback_methods: Sequence[str]
    imports: Sequence[Import]
    fits: dict[str, RowFit] = field(default_factory=dict)
    _open: dict[str, tuple[SizedUplink, Setting]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for sized in self.uplinks:
            arguments = {"uplink": sized.method, **self.common}
            for feedback in self.feedback_methods:
                setting = Setting(Facets(sized.method, sized.size), arguments)
                setting = setting.with_feedback(feedback)
                self._open[setting.name_key(self.imports)] = sized, setting

    @property
    def has_open_rows(self) -> bool:
        """Whether a setting has not been fitted yet."""
        return not self._open.keys() <= self.fits.keys()

    def list_keys(self) -> list[str]:
        """Return what identifies each setting across calls."""
        return list(self._open)

    def list_fits(self) -> list[tuple[Setting, RowFit]]:
        """Return the settings that have a fit so far, even one that has failed."""
        keys = (key for key in self._open if key in self.fits)
        return [(self._apply_fit(key), self.fits[key]) for key in keys]

    def fit(self, fitter: RowFitter, runs: _Runs) -> bool:
        """Fit the settings whose size is known by now; return whether any can start."""
        has_new_rows = False
        for key, (sized, setting) in self._open.items():
            default = Facets(DEFAULT, feedback=setting.facets.feedback).label
            target = sized.num_bytes or _measure(runs.get(default, ()))
            if target and key not in self.fits:
                own, name = _adapt_fitter(fitter, setting), setting.facets.label
                self.fits[key] = own.fit(name, sized.method, target)
                has_new_rows |= bool(self.fits[key].spec)
        return has_new_rows

    def correct(
        self, fitter: RowFitter, runs: _Runs, on_change: Callable[[], None]
    ) -> bool:
        """Check each new setting, whose seeds have all run; return if any repeats."""
        repeats = False
        for key, (_, setting) in self._open.items():
            fit = self.fits.get(key)
            if fit is None or fit.is_final or fit.failure:
                continue
            if size := _measure(runs[self._apply_fit(key).facets.label]):
                self.fits[key] = fit = _adapt_fitter(fitter, setting).correct(fit, size)
                repeats |= not fit.is_final
                on_change()
        return repeats

    def _apply_fit(self, key: str) -> Setting:
        (_, setting), fit = self._open[key], self.fits[key]
        facets = replace(setting.facets, spec=fit.spec)
        fitted = Setting(facets, setting.arguments | {"uplink": fit.spec})
        return fitted.with_feedback(fit.feedback)


def _adapt_fitter(fitter: RowFitter, setting: Setting) -> RowFitter:
    feedback = setting.facets.feedback
    return replace(fitter, feedback=feedback, keeps_feedback=bool(feedback))


def _measure(runs: Sequence[RunRecord]) -> float:
    """Return the bytes of the runs' mean message; 0 if there is none, or one failed."""
    return 0.0 if any(run.error for run in runs) else compute_message_bytes(runs)
