"""The built-in compressors, one folder per family.

`builtin` lists them, and each is imported when a spec string, a payload or a user first
names it. The imports below are for type checkers, to which ``X as X`` means public.
"""

import typing as _typing

from ..runtime import lazy_names as _lazy_names
from .builtin import EXPORTS as _EXPORTS

if _typing.TYPE_CHECKING:
    from .allocation.budget import Budget as Budget
    from .allocation.waterfill import Waterfill as Waterfill
    from .combinators.by_shape import BySize as BySize
    from .combinators.by_shape import Flat as Flat
    from .combinators.induced import Induced as Induced
    from .combinators.root import Root as Root
    from .combinators.rotated import Rotated as Rotated
    from .combinators.then import Shrunk as Shrunk
    from .combinators.then import Then as Then
    from .dense import F16 as F16
    from .dense import Identity as Identity
    from .lowrank.atomo import Atomo as Atomo
    from .lowrank.marginals import Marginals as Marginals
    from .lowrank.powersgd import PowerSgd as PowerSgd
    from .lowrank.random_projection import LowRankUnbiased as LowRankUnbiased
    from .lowrank.rsvd import Rsvd as Rsvd
    from .lowrank.svd import Svd as Svd
    from .lowrank.tensor_train import TensorTrain as TensorTrain
    from .lowrank.tucker import Tucker as Tucker
    from .quantization.ecsq import Ecsq as Ecsq
    from .quantization.eden import Eden as Eden
    from .quantization.eden import EdenContractive as EdenContractive
    from .quantization.natural import Natural as Natural
    from .quantization.natural import NaturalStochastic as NaturalStochastic
    from .quantization.natural_dithering import NaturalDithering as NaturalDithering
    from .quantization.nf4 import Nf4 as Nf4
    from .quantization.qsgd import Qsgd as Qsgd
    from .quantization.qsgd import TernGrad as TernGrad
    from .quantization.sign import Sign as Sign
    from .quantization.sparse_dithering import SparseDithering as SparseDithering
    from .quantization.sparse_dithering import (
        SparseDitheringUnbiased as SparseDitheringUnbiased,
    )
    from .quantization.subtractive_dither import Dither as Dither
    from .quantization.subtractive_dither import DitherUnbiased as DitherUnbiased
    from .quantization.uniform import Uniform as Uniform
    from .quantization.uniform import UniformStochastic as UniformStochastic
    from .registry import COMPRESSORS as COMPRESSORS
    from .sketch.sketch import Peeled as Peeled
    from .sketch.sketch import Sketch as Sketch
    from .sketch.sketch import peel as peel
    from .sparse.by_importance import MdGreedy as MdGreedy
    from .sparse.by_importance import MdGreedyWeighted as MdGreedyWeighted
    from .sparse.by_importance import MdWeightedGreedy as MdWeightedGreedy
    from .sparse.dct_topk import DctTopK as DctTopK
    from .sparse.importance_sampling import MdStochastic as MdStochastic
    from .sparse.topk import RandK as RandK
    from .sparse.topk import Threshold as Threshold
    from .sparse.topk import TopK as TopK
    from .spherical.spherical import Spherical as Spherical
    from .spherical.spherical import SphericalUnbiased as SphericalUnbiased
else:
    __all__ = sorted(_EXPORTS)
    __getattr__ = _lazy_names.import_on_use(__name__, _EXPORTS)
    __dir__ = _lazy_names.build_dir(__name__)
