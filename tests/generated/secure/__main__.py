"""Checks generated secure federations, and lists each kind of failure."""

import gc
import logging
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields, replace

import torch

from tests.generated.secure.app import Round, SecureApp, draw_app
from tests.generated.secure.oracle import check_app
from tests.generated.soaking import classify_failure, parse_arguments


def _list_simpler_apps(app: SecureApp) -> Iterator[SecureApp]:
    if len(app.rounds) > app.resume_after + 1:
        yield replace(app, rounds=app.rounds[:-1])
    for field in fields(app):
        if field.name != "rounds":
            yield replace(app, **{field.name: field.default})
    for i in range(len(app.arrays)):
        yield replace(app, arrays=app.arrays[:i] + app.arrays[i + 1 :] or app.arrays)
    for i in range(len(app.mishaps)):
        yield replace(app, mishaps=app.mishaps[:i] + app.mishaps[i + 1 :])
    for i in range(len(app.rounds)):
        yield replace(app, rounds=(*app.rounds[:i], Round(), *app.rounds[i + 1 :]))


def _shrink_app(app: SecureApp, kind: str) -> SecureApp:
    """Simplify an app for as long as it has the same kind of failure."""
    for simpler in filter(app.__ne__, _list_simpler_apps(app)):
        try:
            check_app(simpler)
        except Exception as error:
            if classify_failure(error) == kind:
                return _shrink_app(simpler, kind)
    return app


def main() -> int:
    arguments = parse_arguments(__doc__)
    end = time.monotonic() + 60.0 * arguments.minutes
    print(f"seed {arguments.seed}", flush=True)
    checks, failures = Counter[str](), defaultdict(list)
    logging.getLogger("flwr").setLevel(logging.WARNING)
    torch.set_num_threads(1)
    gc.freeze()  # Flower collects garbage with every message
    with suppress(KeyboardInterrupt):
        for number in range(arguments.count):
            if time.monotonic() > end or (arguments.exitfirst and failures):
                break
            app = draw_app(seed := f"{arguments.seed}/{number}")
            checks["secure federations"] += 1
            try:
                checks += check_app(app)
            except Exception as error:
                failures[classify_failure(error)].append(app)
                print(f"draw_app({seed!r}): {error!r}", flush=True)
    for label, count in checks.items():
        print(f"{label}: {count}")
    for kind, apps in failures.items():
        app = min(apps, key=lambda app: len(repr(app)))
        app = app if arguments.no_shrink else _shrink_app(app, kind)
        print(f"\nFAILED {len(apps)} times: {kind}\n    check_app({app!r})", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
