import pytest
import torch
from torch.nn.functional import conv2d, linear, max_pool2d

from simulations.errors import SimulationError
from simulations.models import MODELS, build_model


def _count(name: str, shape: tuple[int, ...], num_classes: int = 10) -> int:
    model = build_model(name, shape, num_classes, seed=0)
    return sum(p.numel() for p in model.parameters())


@pytest.mark.parametrize(
    ("name", "shape", "count"),
    [
        ("logistic", (112,), 113 * 10),
        ("digits-cnn", (1, 8, 8), 55_018),
        ("digits-cnn-bn", (1, 8, 8), 55_114),
        ("cnn", (1, 28, 28), 1_474_550),
        ("mlp", (1, 28, 28), 101_770),
        ("resnet20", (3, 32, 32), 269_722),
        ("resnet18", (3, 32, 32), 11_173_962),
        ("resnet18-gn", (3, 32, 32), 11_181_642),
        ("resnet18-narrow", (3, 32, 32), 701_466),
    ],
)
def test_number_of_parameters(name: str, shape: tuple[int, ...], count: int) -> None:
    assert _count(name, shape) == count


def test_the_default_model_has_enough_parameters_to_be_worth_compressing() -> None:
    assert _count("digits-cnn", (1, 8, 8)) >= 50_000


def test_lenet_computes_the_network_of_niid_bench() -> None:
    model = build_model("lenet", (3, 32, 32), 10, seed=0).requires_grad_(False)
    parameters = list(model.parameters())
    layers = list(zip(parameters[::2], parameters[1::2], strict=True))
    images = torch.randn(8, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    features = images
    for weight, bias in layers[:2]:
        features = max_pool2d(conv2d(features, weight, bias).relu(), 2)
    for weight, bias in layers[2:4]:
        features = linear(features.flatten(1), weight, bias).relu()
    torch.testing.assert_close(model(images), linear(features, *layers[4]))


def test_batch_norm_model_has_running_statistics() -> None:
    names = build_model("digits-cnn-bn", (1, 8, 8), 10, seed=0).state_dict()
    assert sum(name.endswith("running_var") for name in names) == 2
    assert sum(name.endswith("num_batches_tracked") for name in names) == 2


@pytest.mark.parametrize("name", [n for n in MODELS if "transformer" not in n])
def test_forward_gives_one_logit_for_each_class(name: str) -> None:
    model = build_model(name, (1, 16, 20), 7, seed=0)
    assert model(torch.zeros(3, 1, 16, 20)).shape == (3, 7)


@pytest.mark.parametrize("name", ["resnet20", "resnet18"])
def test_residual_networks_halve_the_image_in_each_stage(name: str) -> None:
    model = build_model(name, (3, 32, 32), 10, seed=0).eval()
    sizes, x = [], torch.zeros(1, 3, 32, 32)
    for layer in model:
        x = layer(x)
        sizes += [x.shape[-1]] if x.ndim == 4 and x.shape[-1] not in sizes else []
    assert sizes == {"resnet20": [32, 16, 8, 1], "resnet18": [32, 16, 8, 4, 1]}[name]


def test_a_shortcut_without_parameters_drops_pixels_and_pads_channels() -> None:
    """If the second BatchNorm has zero weights, a block is ReLU of its shortcut."""
    model = build_model("resnet20", (3, 32, 32), 10, seed=0).eval()
    block = next(b for b in model if getattr(b, "missing", 0))
    torch.nn.init.zeros_(block.norm2.weight)
    x = torch.rand(2, 16, 8, 8)
    y = block(x)
    assert torch.equal(y[:, :16], x[:, :, ::2, ::2])
    assert y.shape == (2, 32, 4, 4)
    assert not y[:, 16:].any()


def test_transformer_is_causal() -> None:
    model = build_model("transformer", (64,), 65, seed=0).eval()
    x = torch.randint(0, 65, (2, 64), generator=torch.Generator().manual_seed(0))
    changed = x.clone()
    changed[:, 40:] = 0
    logits, others = model(x), model(changed)
    assert logits.shape == (2, 65, 64)
    assert torch.allclose(logits[..., :40], others[..., :40], atol=1e-5)
    assert not torch.allclose(logits[..., 40], others[..., 40], atol=1e-2)


def test_weights_depend_on_the_seed_alone() -> None:
    first = build_model("digits-cnn", (1, 8, 8), 10, seed=1).state_dict()
    torch.rand(5)
    state = torch.get_rng_state()
    again = build_model("digits-cnn", (1, 8, 8), 10, seed=1).state_dict()
    other = build_model("digits-cnn", (1, 8, 8), 10, seed=2).state_dict()
    assert torch.equal(torch.get_rng_state(), state)
    assert all(torch.equal(first[name], again[name]) for name in first)
    assert not torch.equal(first["0.weight"], other["0.weight"])


def test_unknown_model_names_the_choices() -> None:
    with pytest.raises(SimulationError, match=r"unknown model 'vgg'.*digits-cnn"):
        build_model("vgg", (1, 8, 8), 10, seed=0)


def test_convolutional_model_rejects_flat_inputs() -> None:
    with pytest.raises(SimulationError, match=r"expects images.*\(112,\)"):
        build_model("cnn", (112,), 2, seed=0)


def test_lenet_has_the_size_of_flowers_quickstart() -> None:
    model = build_model("lenet", (3, 32, 32), 10, seed=0)
    assert sum(p.numel() for p in model.parameters()) == 62_006
    with pytest.raises(SimulationError, match="at least 16 x 16 pixels, found 15 x 32"):
        build_model("lenet", (3, 15, 32), 10, seed=0)
