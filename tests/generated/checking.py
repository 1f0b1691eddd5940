"""Checks all properties of an app, and counts the checks.

To add a property, write a generator that reads a `Record`, raises `Violation`, and
yields a label for each check that it has made. Then list it in `PROPERTIES`.
"""

from collections import Counter
from dataclasses import dataclass, field

import numpy as np

from tests.generated.app import App
from tests.generated.process import observe_app
from tests.generated.properties import guarantees, restarts, targets
from tests.generated.properties.app_records import check_app_records
from tests.generated.properties.conservation import check_conservation
from tests.generated.properties.every_client import check_every_client
from tests.generated.properties.holders import check_holders
from tests.generated.properties.isolation import check_isolation
from tests.generated.properties.late_clients import check_late_clients
from tests.generated.properties.limits import check_limits
from tests.generated.properties.lossless import check_lossless
from tests.generated.properties.nothing_left import check_leftovers
from tests.generated.properties.one_mean import check_one_mean
from tests.generated.properties.one_model import check_one_model
from tests.generated.properties.quiet_rounds import check_quiet_rounds
from tests.generated.properties.recovery import check_recovery
from tests.generated.properties.same_calls import check_same_calls
from tests.generated.properties.true_ledger import check_ledger

PROPERTIES = {
    "only holders get deltas": check_holders,
    "quiet rounds are cheap": check_quiet_rounds,
    "isolation": check_isolation,
    "healthy clients train": restarts.check_participation,
    "late clients catch up": check_late_clients,
    "savings return": restarts.check_savings,
    "polling changes nothing": restarts.check_polling,
    "storage follows the fleet": restarts.check_storage,
    "one model": check_one_model,
    "every client": check_every_client,
    "uplink targets": targets.check_uplink_targets,
    "downlink targets": targets.check_downlink_targets,
    "default downlink": targets.check_default_downlink,
    "small models": targets.check_small_models,
    "conservation": check_conservation,
    "one mean": check_one_mean,
    "lossless is plain": check_lossless,
    "same calls as plain Flower": check_same_calls,
    "the app's records stay": check_app_records,
    "true ledger": check_ledger,
    "nothing left": check_leftovers,
    "unchanged stays unchanged": guarantees.check_unchanged,
    "zero stays zero": guarantees.check_zeros,
    "variances stay positive": guarantees.check_variances,
    "spec rules hold": guarantees.check_spec_rules,
    "few values are exact": guarantees.check_few_values,
    "no false warning": guarantees.check_no_warning,
}


@dataclass
class Tally:
    """What a number of federations have covered.

    Attributes
    ----------
    checks : dict
        By property, the number of checks with each label.
    reasons : Counter
        By array rule, the number of federations whose ledger lists it.
    """

    num_apps: int = 0
    checks: dict[str, Counter[str]] = field(
        default_factory=lambda: {
            name: Counter() for name in (*PROPERTIES, "recovery", "limits")
        }
    )
    reasons: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        lines = [f"{self.num_apps} federations"]
        for name, counts in self.checks.items():
            parts = ", ".join(f"{label}: {n}" for label, n in sorted(counts.items()))
            lines.append(f"{name}: {counts.total()} checks ({parts})")
        return "\n".join(lines)


def check_app(app: App, tally: Tally | None = None) -> None:
    """Run an app, and check all properties; a failure shows the app as a literal."""
    tally = Tally() if tally is None else tally
    tally.num_apps += 1
    try:
        if app.limits:
            tally.checks["limits"].update(check_limits(app))
            return
        if app.has_troubles:
            tally.checks["recovery"].update(check_recovery(app))
            return
        record = observe_app(app)
        tally.reasons.update({row["reason"] for row in record.ledger.arrays()})
        for name, check in PROPERTIES.items():
            with np.errstate(invalid="ignore"):  # differences of infinite entries
                tally.checks[name].update(check(record))
    except Exception as error:
        error.add_note(f"To reproduce: check_app({app!r})")
        raise
