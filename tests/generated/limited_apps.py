"""The Hypothesis strategy of apps whose clients have byte limits."""

from dataclasses import replace

from hypothesis import strategies as st

from tests.generated.app import App, Limit
from tests.generated.drawing import (
    draw_apps,
    draw_late_apps,
    draw_ordinary_apps,
    make_valid,
)

FRONT_ENDS = ("Compressed", "CompressedGrid", "legacy", "FedBuff")

# The models have up to about 20 kB, and the usual messages 1 to 5 kB.
_SIZES = st.sampled_from([900, 600, 1500, 3000, 12_000]) | st.integers(200, 4000)
_LIMITS = st.lists(
    st.builds(Limit, st.integers(0, 3), _SIZES, _SIZES)
    | st.builds(Limit, st.integers(0, 3), up=_SIZES)
    | st.builds(Limit, st.integers(0, 3), down=_SIZES),
    min_size=1,
    max_size=3,
)


def _add_limits(app: App, limits: list[Limit], extra_rounds: int) -> App:
    """Count the limited clients from the last one, which is the one that is absent."""
    last = app.num_clients - 1
    by_client = {last - x.client % app.num_clients: x for x in limits}
    own = tuple(replace(x, client=client) for client, x in by_client.items())
    return make_valid(
        replace(app, limits=own, num_rounds=app.num_rounds + extra_rounds)
    )


def draw_limited_apps(*front_ends: str) -> st.SearchStrategy[App]:
    """Draw apps with limits; most have a compressed downlink and ordinary weights."""
    front_ends = front_ends or FRONT_ENDS
    ordinary = draw_ordinary_apps(
        front_end=front_ends,
        downlink=["auto", True],
        evaluates=[True, False],
        absent=[(), (2, 3), (2,), (1, 2)],
    )
    others = st.builds(
        replace, draw_apps() | draw_late_apps(), front_end=st.sampled_from(front_ends)
    )
    return st.builds(_add_limits, ordinary | others, _LIMITS, st.integers(1, 4))
