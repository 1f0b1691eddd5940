"""Compression of AdamW's moments: what ``fl-lowrank simulate moments`` measures."""

from dataclasses import fields
from functools import partial
from pathlib import Path

from ..measured import Figures, Measured
from ..study import Claim, Finding, Setting, Settings, Study
from .claims import CLAIMS, judge
from .figures import write_figure
from .measuring import COMPRESSIONS, FamilyRow, HostExchange, exchanges, measure
from .methods import METHODS
from .sampling import HOST_COUNTS, MomentsSettings, TextTraining

_TRAINING = "transformer"


def _measure(folder: Path) -> Figures:
    del folder
    settings = MomentsSettings()
    samples, hosts = TextTraining.of(settings).sample(settings)
    found = exchanges(hosts)
    return {
        **{
            _figure(row.method, row.compression, name): [getattr(row, name)]
            for row in measure(samples)
            for name in _MEASURED
        },
        **{f"sparse, {e.num_hosts} hosts": [e.sparse] for e in found},
        **{f"sketched, {e.num_hosts} hosts": [e.sketched] for e in found},
    }


_MEASURED = [
    f.name for f in fields(FamilyRow) if f.name not in ("method", "compression")
]


def _figure(method: str, compression: int, name: str) -> str:
    return f"{method} x{compression}: {name}"


def _rows(measured: Measured) -> list[FamilyRow]:
    def value(method: str, compression: int, name: str) -> float:
        return measured.sample(_TRAINING, _figure(method, compression, name)).mean

    return [
        FamilyRow(method, x, **{name: value(method, x, name) for name in _MEASURED})
        for x in COMPRESSIONS
        for method in METHODS
    ]


def _judge(number: int, measured: Measured) -> Finding:
    def size(kind: str, count: int) -> int:
        return int(measured.sample(_TRAINING, f"{kind}, {count} hosts").mean)

    found = [
        HostExchange(n, size("sparse", n), size("sketched", n)) for n in HOST_COUNTS
    ]
    claim = judge(_rows(measured), found)[number]
    figure = ", ".join(f"{part.text}: {part.answer}" for part in claim.parts)
    return Finding(figure, claim.verdict, "\n".join(map(str, claim.parts)))


def _settings(full: bool) -> Settings:
    del full
    return {_TRAINING: Setting(_measure, MomentsSettings().dataset)}


MOMENTS = Study(
    "Moments",
    'I. A. Maslov, I. V. Polyakov, "A comparison of methods for compressing tensors '
    'of optimizer moments in distributed training of large language models" (in '
    "Russian), ITMO University, an abstract without numerical results. Measured with "
    "one seed.",
    claims=[
        Claim(text, "", partial(_judge, number)) for number, text in enumerate(CLAIMS)
    ],
    settings=_settings,
    draw=lambda measured, path: write_figure(path, _rows(measured), MomentsSettings()),
)
