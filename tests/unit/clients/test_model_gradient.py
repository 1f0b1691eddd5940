"""`build_gradient_fn` gives autograd's gradients, and leaves no trace."""

import copy
import random
import weakref
from concurrent.futures import ThreadPoolExecutor

import cloudpickle
import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from fl_lowrank.clients import build_gradient_fn
from fl_lowrank.errors import InputError, SettingError
from fl_lowrank.legacy.arrays import name_statistics
from tests.support.simulated_gpu import GPU, SimulatedGpu

X = torch.randn(24, 6, generator=torch.Generator().manual_seed(0))
Y = torch.arange(24) % 3


class Net(nn.Module):
    """Has a frozen, a tied and an unused layer, BatchNorm, and buffers."""

    def __init__(self, seed=0, dropout=0.0):
        super().__init__()
        torch.manual_seed(seed)
        self.register_buffer("scale", torch.rand(6))
        self.register_buffer("calls", torch.tensor(0), persistent=False)
        self.frozen = nn.Linear(6, 8).requires_grad_(False)
        self.norm, self.dropout = nn.BatchNorm1d(8), nn.Dropout(dropout)
        self.first = self.second = nn.Linear(8, 8)
        self.head, self.unused = nn.Linear(8, 3), nn.Linear(2, 2)

    def forward(self, x):
        self.calls = self.calls + 1
        x = self.dropout(self.norm(self.frozen(x * self.scale)))
        return self.head(self.second(self.first(x).tanh()))


def compute_loss(model, message=None, context=None):
    return cross_entropy(model(X.to(model.scale)), Y.to(model.scale.device))


def differentiate(model, loss_fn=compute_loss):
    """Return the gradients of a plain backward pass, under all of their names."""
    model = copy.deepcopy(model)
    loss_fn(model).backward()
    named = model.named_parameters(remove_duplicate=False)
    return {name: x.grad for name, x in named if x.grad is not None}


def call(model, arrays, loss_fn=compute_loss):
    return build_gradient_fn(model, loss_fn)(dict(arrays), None, None)


@pytest.mark.parametrize("is_training", [True, False])
@pytest.mark.parametrize(
    "mode", [torch.enable_grad, torch.no_grad, torch.inference_mode]
)
def test_gradients_are_those_of_a_backward_pass(mode, is_training):
    model, other = Net().train(is_training), Net(seed=1).train(is_training)
    with mode():
        found = call(model, other.state_dict())
    torch.testing.assert_close(found, differentiate(other))
    assert {name.split(".")[0] for name in found} == {"norm", "first", "second", "head"}


@pytest.mark.parametrize("order", ["state", "parameters", "trainable", "appended"])
def test_a_list_of_arrays_is_matched_by_position(order):
    model, other = Net(), Net()
    nn.init.normal_(other.head.weight)
    named = other.state_dict()
    if order in ("parameters", "trainable"):
        keeps = {"parameters": lambda x: True, "trainable": lambda x: x.requires_grad}
        named = {n: x.detach() for n, x in other.named_parameters() if keeps[order](x)}
    arrays = [*map(torch.atleast_1d, named.values())]
    if order == "appended":
        arrays += [torch.ones(5)]
    names = name_statistics([x.numpy() for x in arrays])
    found = call(model, zip(names, arrays, strict=True))
    positions = dict(zip(named, names, strict=False))
    expected = {positions[n]: x for n, x in differentiate(other).items() if n in named}
    torch.testing.assert_close(found, expected)


def test_named_arrays_may_be_a_part_of_the_model_or_more():
    model = Net()
    arrays = {"variates/head.bias": torch.ones(3), "head.bias": torch.ones(3)}
    found = call(model, arrays)
    nn.init.ones_(model.head.bias)
    torch.testing.assert_close(found, {"head.bias": differentiate(model)["head.bias"]})


@pytest.mark.parametrize("fails", [False, True])
def test_model_and_generators_stay_as_they_were(fails):
    model, arrays = Net(dropout=0.5), Net(seed=1).state_dict()
    compute_loss(model).backward()
    model.norm.eval()
    before = copy.deepcopy(model)
    gradients = {x: x.grad.clone() for x in model.parameters() if x.grad is not None}
    # The helper must restore NumPy's global generator, so the test uses the legacy API.
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()  # noqa: NPY002

    def disturb(model, message, context):
        noise = random.random() + np.random.random()  # noqa: NPY002
        yield compute_loss(model.train()) * noise
        if fails:
            raise MemoryError

    if fails:
        with pytest.raises(MemoryError):
            call(model, arrays, disturb)
    else:
        call(model, arrays, disturb)
    torch.testing.assert_close(model.state_dict(), before.state_dict(), rtol=0, atol=0)
    assert model.calls == 1
    assert model.training
    assert not model.norm.training
    assert all(torch.equal(x.grad, gradient) for x, gradient in gradients.items())
    assert random.getstate() == states[0]
    np.testing.assert_equal(np.random.get_state(), states[1])  # noqa: NPY002
    assert torch.equal(torch.get_rng_state(), states[2])


def test_calls_see_the_same_shuffling_and_dropout():
    loader = DataLoader(TensorDataset(X, Y), batch_size=8, shuffle=True)

    def compute_losses(model, message, context):
        return (cross_entropy(model(x), y) for x, y in loader)

    model = Net(dropout=0.5)
    first, second = (call(model, model.state_dict(), compute_losses) for _ in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def test_batches_are_summed_and_freed_one_at_a_time():
    model, saved = Net().eval(), []

    def remember(x):
        saved.append(weakref.ref(stored := x.detach().clone()))
        return stored

    def compute_losses(model, message, context):
        for x, y in zip(X.split(8), Y.split(8), strict=True):
            assert not any(reference() is not None for reference in saved)
            yield cross_entropy(model(x), y) / 3

    with torch.autograd.graph.saved_tensors_hooks(remember, lambda x: x):
        found = call(model, model.state_dict(), compute_losses)
    assert saved
    torch.testing.assert_close(found, differentiate(model))


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_model_may_have_another_dtype_than_the_arrays(dtype):
    other = Net(seed=1)
    found = call(Net().to(dtype), other.state_dict())
    expected = differentiate(other.to(dtype))
    torch.testing.assert_close(found, expected, check_dtype=False)


def test_model_computes_on_its_own_device():
    model, other = nn.Linear(6, 3), nn.Linear(6, 3)
    expected = differentiate(other, lambda model: model(X).square().mean())
    with SimulatedGpu():
        for name, x in list(model.named_parameters()):
            setattr(model, name, nn.Parameter(x.detach().to(GPU)))
        found = call(
            model, other.state_dict(), lambda m, *_: m(X.to(GPU)).square().mean()
        )
    torch.testing.assert_close(found, expected)


def test_sparse_and_complex_gradients_are_dense_and_real():
    table = nn.Embedding(3, 2, sparse=True)
    found = call(table, table.state_dict(), lambda m, *_: m(Y[:2]).sum())
    assert found["weight"].tolist() == [[1, 1], [1, 1], [0, 0]]
    model, pairs = nn.Linear(2, 1, False, dtype=torch.cfloat), torch.randn(1, 2, 2)
    found = call(model, {"weight": pairs}, lambda m, *_: m.weight.abs().square().sum())
    torch.testing.assert_close(found["weight"], 2 * pairs)


@pytest.mark.parametrize("is_reentrant", [True, False])
@pytest.mark.parametrize("index", [0, 1])
def test_checkpointed_layers_have_gradients(index, is_reentrant):
    model, teacher = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6)), nn.Linear(6, 6)

    def distill(model, *_):
        x = X.clone().requires_grad_()
        for i, layer in enumerate(model):
            x = (
                checkpoint(layer, x, use_reentrant=is_reentrant)
                if i == index
                else layer(x)
            )
        return (x - teacher(X)).square().mean()

    model[index].weight.grad = torch.ones(6, 6)
    weights = {n: x for n, x in model.state_dict().items() if "weight" in n}
    found = call(model, weights, lambda m, *_: (distill(m) / 2 for _ in range(2)))
    assert torch.equal(model[index].weight.grad, torch.ones(6, 6))
    assert model[index].bias.grad is teacher.weight.grad is None
    expected = differentiate(model, distill)
    torch.testing.assert_close(found, {name: expected[name] for name in weights})


class Double(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return 2 * x

    @staticmethod
    def backward(ctx, gradient):
        return 2 * gradient


class Recompute(torch.autograd.Function):
    """Hides a layer from the graph, and writes that layer's gradients to ``grad``."""

    @staticmethod
    def forward(ctx, layer, x, *parameters):
        ctx.layer, ctx.x, ctx.count = layer, x.detach(), len(parameters)
        return layer(x)

    @staticmethod
    @torch.enable_grad()
    def backward(ctx, gradient):
        ctx.layer(ctx.x.requires_grad_()).backward(gradient)
        return None, ctx.x.grad, *[None] * ctx.count


def test_a_custom_function_runs_no_hook_and_frees_no_other_graph():
    model, steps = nn.Linear(6, 2), []
    targets = nn.Linear(6, 2)(X).tanh()
    expected = differentiate(model, lambda m: (2 * m(X) - targets.detach()).norm())
    model.bias.register_post_accumulate_grad_hook(steps.append)

    def distill(model, *_):
        return (Double.apply(model(X)) - targets).norm()

    for _ in range(2):
        torch.testing.assert_close(call(model, model.state_dict(), distill), expected)
    assert not steps


@pytest.mark.parametrize("kind", ["hidden", "passed", "tied", "not exchanged"])
def test_a_custom_function_may_differentiate_a_layer_itself(kind):
    first = nn.Linear(6, 6)
    model = nn.Sequential(first, first if kind == "tied" else nn.Linear(6, 6))
    passed = list(model[1].parameters()) if kind == "passed" else []
    arrays = (model[:1] if kind == "not exchanged" else model).state_dict()
    found = call(
        model, arrays, lambda m, *_: Recompute.apply(m[1], m[0](X), *passed).norm()
    )
    assert all(x.grad is None for x in model.parameters())
    expected = differentiate(model, lambda m: m(X).norm())
    torch.testing.assert_close(found, {name: expected[name] for name in arrays})


def test_exchanged_layers_have_gradients_if_all_are_frozen():
    model = Net()
    expected = {"head.bias": differentiate(model)["head.bias"]}
    model.head.requires_grad_(False)
    found = call(model, {"head.bias": model.head.bias.clone(), "scale": model.scale})
    torch.testing.assert_close(found, expected)
    assert not model.head.bias.requires_grad


def test_an_optimizer_in_the_backward_pass_takes_no_step():
    model, steps = Net(), []
    model.head.bias.register_post_accumulate_grad_hook(steps.append)
    assert "head.bias" in call(model, model.state_dict())
    assert not steps


@pytest.mark.parametrize("is_exchanged", [True, False])
@pytest.mark.parametrize("kind", ["expanded", "inference"])
def test_buffers_may_be_read_only(kind, is_exchanged):
    model, other = Net(), Net(seed=1)
    with torch.inference_mode(kind == "inference"):
        scale = torch.ones(1).expand(6) if kind == "expanded" else torch.ones(6)
    model.register_buffer("scale", scale, persistent=is_exchanged)
    if not is_exchanged:
        other.register_buffer("scale", torch.ones(6), persistent=False)
    torch.testing.assert_close(call(model, other.state_dict()), differentiate(other))
    assert model.scale is scale
    assert torch.equal(scale, torch.ones(6))
    assert ("scale" in model.state_dict()) == is_exchanged


def test_a_model_may_have_been_built_in_inference_mode():
    other = Net(seed=1)
    with torch.inference_mode():
        model = Net()
    before = [*map(id, model.parameters())]
    torch.testing.assert_close(call(model, other.state_dict()), differentiate(other))
    assert [*map(id, model.parameters())] == before


@pytest.mark.parametrize(("size", "expected"), [(2, [0, 0]), (3, [1, 1, 1])])
def test_a_replaced_buffer_is_restored_unless_it_has_grown(size, expected):
    def fill_cache(model, *_):
        model.cache = torch.ones(1).expand(size)
        return compute_loss(model)

    model = Net()
    model.register_buffer("cache", torch.zeros(1).expand(2), persistent=False)
    call(model, model.state_dict(), fill_cache)
    assert model.cache.tolist() == expected


def test_threads_may_share_a_function_that_was_pickled():
    gradient = build_gradient_fn(nn.Linear(6, 3), lambda m, *_: m(X).square().mean())
    gradient = cloudpickle.loads(cloudpickle.dumps(gradient))
    points = [dict(nn.Linear(6, 3).state_dict()) for _ in range(40)]
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda arrays: gradient(arrays, None, None), points))
    torch.testing.assert_close(found, [gradient(at, None, None) for at in points])


@pytest.mark.parametrize(
    "arrays",
    [{"other": X}, {"head.bias": torch.ones(4)}, {str(i): X for i in range(30)}],
)
def test_arrays_of_another_model_are_rejected(arrays):
    with pytest.raises(InputError, match=r"model's arrays \[scale \[6\], .*, found \["):
        call(Net(), arrays)


@pytest.mark.parametrize(
    ("loss_fn", "text"),
    [
        (lambda m, *_: compute_loss(m).item(), "found a float"),
        (lambda m, *_: None, "found a NoneType"),
        (lambda m, *_: m(X), r"found a tensor of shape \(24, 3\)"),
        (lambda m, *_: compute_loss(m).detach(), "depends on the model"),
        (lambda m, *_: compute_loss(Net()), "depends on the model"),
        (lambda m, *_: [], "at least one loss"),
    ],
)
def test_invalid_losses_are_rejected(loss_fn, text):
    with pytest.raises(InputError, match=text):
        call(Net(), Net().state_dict(), loss_fn)


def test_invalid_arguments_are_rejected():
    with pytest.raises(SettingError, match=r"such as Net\(\), found a type"):
        build_gradient_fn(Net, compute_loss)
    with pytest.raises(SettingError, match="found a CrossEntropyLoss"):
        build_gradient_fn(Net(), nn.CrossEntropyLoss())
