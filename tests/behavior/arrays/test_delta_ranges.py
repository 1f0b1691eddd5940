"""An array that is taken for a delta keeps the range of its values."""

import numpy as np
import pytest

from tests.support.federations import Federation, draw, read, take_step
from tests.support.small_runs import Overriding, record_of


class Adding(Overriding):
    """Adds the mean of the replies to its model, and keeps them."""

    def __init__(self, **options):
        super().__init__(**options)
        self.model, self.replies = draw(0), []

    def aggregate_train(self, server_round, replies):
        new = [read(reply.content["arrays"])["w"] for reply in replies]
        self.replies += new
        self.model = self.model + np.mean(new, 0)
        return record_of(w=self.model), None


def test_squares_that_look_like_a_delta_stay_non_negative():
    lowest = []

    class Watching(Overriding):
        def aggregate_train(self, server_round, replies):
            lowest.extend(read(r.content["arrays"])["squares"].min() for r in replies)
            return super().aggregate_train(server_round, replies)

    def train(model, client, round_):
        rows, columns = draw(client, round_)[:, 0], draw(client, round_)[0]
        gradient = np.outer(rows, columns) * (draw(client, round_, 1) > -0.5)
        return take_step(model, client, round_) | {"squares": gradient**2 / 30**round_}

    initial = {"w": draw(0), "squares": draw(1) ** 2}
    Federation(initial, train, base=Watching).run(3)
    assert lowest == [0.0] * 6


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_clipped_deltas_stay_in_their_range_and_lose_nothing(feedback):
    def clip(client, round_):
        return (0.01 * (draw(5) + draw(client, round_))).clip(-0.007, 0.007)

    run = Federation(train=lambda _, c, r: {"w": clip(c, r)}, base=Adding)
    run.run(12, uplink="ecsq(nmse=0.05)", feedback=feedback, memory="per-node")
    assert np.abs(run.wrapper.inner.replies).max() <= np.float32(0.007)
    if (
        feedback == "ef"
    ):  # the residual fills up at first, and then delivers what is cut
        shortfalls = []
        for begin in 0, 6:
            rounds = range(begin + 1, begin + 7)
            expected = sum(clip(c, r) for c in (0, 1) for r in rounds) / 2
            found = run.models[begin + 6]["w"] - run.models[begin]["w"]
            shortfalls.append(1.0 - (found * expected).sum() / (expected**2).sum())
        assert shortfalls[1] < shortfalls[0] / 2, shortfalls
