"""DiLoCo's outer step equals that of PyTorch's SGD with Nesterov momentum."""

import torch

from fl_lowrank.strategies import Compressed, DiLoCo
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    local_steps,
    num_examples,
    train,
)


def test_the_outer_step_matches_nesterov_sgd() -> None:
    strategy = Compressed(DiLoCo(fraction_evaluate=0.0), "*: identity()", seed=0)
    assert strategy.linear
    found = train(strategy, num_rounds=4).arrays["w"].numpy()
    w = torch.zeros(DIM, dtype=torch.float64, requires_grad=True)
    server = torch.optim.SGD([w], lr=0.7, momentum=0.9, nesterov=True)
    weights = torch.tensor([float(num_examples(i)) for i in range(NUM_NODES)])
    for _ in range(4):
        before = w.detach().numpy()
        after = [torch.from_numpy(local_steps(before, i)) for i in range(NUM_NODES)]
        mean = (weights.double() / weights.sum()) @ torch.stack(after)
        w.grad = w.detach() - mean
        server.step()
    assert torch.allclose(torch.from_numpy(found).double(), w.detach(), atol=1e-4)
