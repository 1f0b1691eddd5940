"""The built-in compressors, one folder per family, and their spec string names."""

from __future__ import annotations

from ..types import Compressor
from .allocation.budget import Budget
from .allocation.waterfill import Waterfill
from .combinators.by_shape import BySize, Flat
from .combinators.induced import Induced
from .combinators.root import Root
from .combinators.rotated import Rotated
from .combinators.then import Shrunk, Then
from .dense import F16, Identity
from .lowrank.atomo import Atomo
from .lowrank.marginals import Marginals
from .lowrank.powersgd import PowerSgd
from .lowrank.random_projection import LowRankUnbiased
from .lowrank.rsvd import Rsvd
from .lowrank.svd import Svd
from .lowrank.tensor_train import TensorTrain
from .lowrank.tucker import Tucker
from .quantization.ecsq import Ecsq
from .quantization.eden import Eden, EdenContractive
from .quantization.natural import Natural, NaturalStochastic
from .quantization.natural_dithering import NaturalDithering
from .quantization.qsgd import Qsgd, TernGrad
from .quantization.sign import Sign
from .quantization.sparse_dithering import SparseDithering, SparseDitheringUnbiased
from .quantization.subtractive_dither import Dither, DitherUnbiased
from .quantization.uniform import Uniform, UniformStochastic
from .sketch.sketch import Peeled, Sketch, peel
from .sparse.by_importance import MdGreedy, MdGreedyWeighted, MdWeightedGreedy
from .sparse.importance_sampling import MdStochastic
from .sparse.topk import RandK, Threshold, TopK
from .spherical.spherical import Spherical, SphericalUnbiased

#: Built-in compressors by their name in spec strings. `Then` is written as ``>>``.
COMPRESSORS: dict[str, type[Compressor]] = {
    cls.name: cls
    for cls in (
        Identity,
        F16,
        TopK,
        RandK,
        Natural,
        NaturalStochastic,
        NaturalDithering,
        Uniform,
        UniformStochastic,
        Qsgd,
        TernGrad,
        Sign,
        Svd,
        Rsvd,
        PowerSgd,
        LowRankUnbiased,
        Atomo,
        Tucker,
        TensorTrain,
        Marginals,
        SparseDithering,
        SparseDitheringUnbiased,
        Sketch,
        MdStochastic,
        MdGreedy,
        MdGreedyWeighted,
        MdWeightedGreedy,
        Spherical,
        SphericalUnbiased,
        Eden,
        EdenContractive,
        Root,
        Rotated,
        Ecsq,
        Dither,
        DitherUnbiased,
        Shrunk,
        BySize,
        Threshold,
        Induced,
        Flat,
        Budget,
        Waterfill,
    )
}

__all__ = [
    "COMPRESSORS",
    "F16",
    "Atomo",
    "Budget",
    "BySize",
    "Dither",
    "DitherUnbiased",
    "Ecsq",
    "Eden",
    "EdenContractive",
    "Flat",
    "Identity",
    "Induced",
    "LowRankUnbiased",
    "Marginals",
    "MdGreedy",
    "MdGreedyWeighted",
    "MdStochastic",
    "MdWeightedGreedy",
    "Natural",
    "NaturalDithering",
    "NaturalStochastic",
    "Peeled",
    "PowerSgd",
    "Qsgd",
    "RandK",
    "Root",
    "Rotated",
    "Rsvd",
    "Shrunk",
    "Sign",
    "Sketch",
    "SparseDithering",
    "SparseDitheringUnbiased",
    "Spherical",
    "SphericalUnbiased",
    "Svd",
    "TensorTrain",
    "TernGrad",
    "Then",
    "Threshold",
    "TopK",
    "Tucker",
    "Uniform",
    "UniformStochastic",
    "Waterfill",
    "peel",
]
