"""`SizedRows`: the settings of a comparison that ``--uplink-bytes`` fits."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from .equal_bytes.fitting import RowFit, RowFitter
from .equal_bytes.sizes import SizedUplink
from .record import RunRecord, compute_message_bytes
from .storage.out_folder import name_files

#: The setting whose runs give the size of ``--uplink-bytes auto``.
DEFAULT = "default"


@dataclass
class SizedRows:
    """Fits and corrects the rows; a row is named by its spec string and its size.

    Attributes
    ----------
    common : Mapping
        The other arguments of ``Compressed`` in all rows.
    fits : dict
        The fits by `name_files`, which may include those of earlier calls.
    """

    uplinks: Sequence[SizedUplink]
    common: Mapping[str, str]
    fits: dict[str, RowFit] = field(default_factory=dict)
    _failures: dict[str, RowFit] = field(default_factory=dict)

    @property
    def has_open_rows(self) -> bool:
        """Whether a row has not been fitted yet."""
        return len(self.name_fits()) < len(self.uplinks)

    def list_keys(self) -> list[str]:
        """Return what identifies each row across calls."""
        return list(map(self._name_key, self.uplinks))

    def name_fits(self) -> dict[str, RowFit]:
        """Return the fits so far by their rows' names, also those that have failed."""
        fits = self.fits | self._failures
        return {
            _name_row(sized, fits[key]): fits[key]
            for sized, key in zip(self.uplinks, self.list_keys(), strict=True)
            if key in fits
        }

    def list_settings(self) -> dict[str, dict[str, str]]:
        """Return the arguments of ``Compressed`` for each row that has a value."""
        return {
            name: {"uplink": fit.spec, **self.common}
            for name, fit in self.name_fits().items()
            if fit.spec
        }

    def fit(self, fitter: RowFitter, runs: Mapping[str, Sequence[RunRecord]]) -> bool:
        """Fit the rows whose size is known by now; return whether any can start."""
        has_new_rows = False
        for sized, key in zip(self.uplinks, self.list_keys(), strict=True):
            target = sized.num_bytes or _measure(runs.get(DEFAULT, ()))
            if target and key not in self.fits | self._failures:
                fit = fitter.fit(str(sized), sized.method, target)
                (self.fits if fit.spec else self._failures)[key] = fit
                has_new_rows |= bool(fit.spec)
        return has_new_rows

    def correct(
        self,
        fitter: RowFitter,
        runs: Mapping[str, Sequence[RunRecord]],
        on_change: Callable[[], None],
    ) -> bool:
        """Check each new row, whose seeds have all run; return whether any repeats."""
        repeats = False
        for sized, key in zip(self.uplinks, self.list_keys(), strict=True):
            fit = self.fits.get(key)
            if fit is None or fit.is_final:
                continue
            if size := _measure(runs[_name_row(sized, fit)]):
                self.fits[key] = fit = fitter.correct(fit, size)
                repeats |= not fit.is_final
                on_change()
        return repeats

    def _name_key(self, sized: SizedUplink) -> str:
        return name_files(str(sized), {"uplink": sized.method, **self.common})


def _name_row(sized: SizedUplink, fit: RowFit) -> str:
    return str(sized._replace(method=fit.spec or sized.method))


def _measure(runs: Sequence[RunRecord]) -> float:
    """Return the bytes of the runs' mean message; 0 if there is none, or one failed."""
    return 0.0 if any(run.error for run in runs) else compute_message_bytes(runs)
