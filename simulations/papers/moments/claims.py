"""The claims of a paper that compares three compressor families, and their checks.

References
----------
I. A. Maslov, I. V. Polyakov, "A comparison of methods for compressing tensors of
optimizer moments in distributed training of large language models" (in Russian).
Homomorphic compression is represented by its better variant, a sketch of the largest
entries.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from ..verdict import Verdict
from .measuring import COMPRESSIONS, FamilyRow, HostExchange

FACTORISATION, SKETCH, SPARSE = "factorisation", "sketch, sparsified", "sparsification"
#: Relative error above which a method is of little use; sending nothing gives 1.
_NEARLY_ALL = 0.9

#: The claims, one per family, in the order in which `judge` returns them.
CLAIMS = (
    "Low-rank factorization has the lowest error at high compression ratios, and is "
    "the slowest",
    "Sparsification is fast, but at high compression ratios its error makes it of "
    "little use",
    "Homomorphic compression (sketching) lies between the other two, and gains little "
    "with few hosts",
)


@dataclass(frozen=True)
class ClaimPart:
    """A part of a claim, whether it holds, and the supporting measurements."""

    text: str
    holds: bool
    measured: str

    @property
    def answer(self) -> str:
        """The outcome as a word for tables."""
        return "yes" if self.holds else "no"

    def __str__(self) -> str:
        return f"{self.text}: {self.answer} ({self.measured})"


@dataclass(frozen=True)
class JudgedClaim:
    """A claim, which holds if its parts do."""

    text: str
    parts: Sequence[ClaimPart]

    @property
    def verdict(self) -> Verdict:
        """Whether all, some or none of the parts hold."""
        return Verdict.of([part.holds for part in self.parts])


def judge(
    rows: Sequence[FamilyRow], exchanges: Sequence[HostExchange]
) -> list[JudgedClaim]:
    """Judge the three claims; `exchanges` must be sorted by number of hosts."""
    at = {(row.method, row.compression): row for row in rows}
    high = COMPRESSIONS[-1]
    three = [
        [at[name, x] for name in (FACTORISATION, SKETCH, SPARSE)] for x in COMPRESSIONS
    ]
    times = ", ".join(f"{row.method} {1000 * row.seconds:.0f} ms" for row in three[0])
    times = f"at {COMPRESSIONS[0]}x: {times}"
    factors, sparse = at[FACTORISATION, high], at[SPARSE, high]
    others = [row for row in rows if row.compression == high and row is not factors]
    first, second = min(r.first for r in others), min(r.second for r in others)
    few, many = exchanges[0], exchanges[-1]
    between = [
        x
        for x, (least, sketch, most) in zip(COMPRESSIONS, three, strict=True)
        if least.first < sketch.first < most.first
        and least.second < sketch.second < most.second
    ]
    return [
        JudgedClaim(
            CLAIMS[0],
            [
                ClaimPart(
                    "lowest error",
                    factors.first < first and factors.second < second,
                    f"at {high}x: first moment {factors.first:.2f}, best competitor "
                    f"{first:.2f}; second moment {factors.second:.2f}, best "
                    f"competitor {second:.2f}",
                ),
                ClaimPart(
                    "slowest",
                    all(of[0].seconds == max(r.seconds for r in of) for of in three),
                    times,
                ),
            ],
        ),
        JudgedClaim(
            CLAIMS[1],
            [
                ClaimPart(
                    "fastest",
                    all(of[2].seconds == min(r.seconds for r in of) for of in three),
                    times,
                ),
                ClaimPart(
                    "growing error",
                    sparse.first > _NEARLY_ALL,
                    f"first moment: {at[SPARSE, COMPRESSIONS[0]].first:.2f} at "
                    f"{COMPRESSIONS[0]}x, {sparse.first:.2f} at {high}x; sending "
                    "nothing gives 1",
                ),
            ],
        ),
        JudgedClaim(
            CLAIMS[2],
            [
                ClaimPart(
                    "intermediate error",
                    len(between) == len(COMPRESSIONS),
                    f"at {', '.join(f'{x}x' for x in between) or 'none'} of "
                    f"{', '.join(f'{x}x' for x in COMPRESSIONS)}",
                ),
                ClaimPart(
                    "intermediate time",
                    all(of[2].seconds < of[1].seconds < of[0].seconds for of in three),
                    times,
                ),
                ClaimPart(
                    "little gain with few hosts",
                    few.gain < many.gain / 2,
                    f"{few.gain:.1f}x less traffic than sparse messages with "
                    f"{few.num_hosts} hosts, {many.gain:.1f}x with {many.num_hosts}",
                ),
            ],
        ),
    ]
