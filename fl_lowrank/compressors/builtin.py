"""Where the built-in compressors are defined, so that each is imported on first use.

A location is ``.module:attribute``, relative to this package.
"""

#: The compressors by their name in spec strings.
BY_NAME = {
    "budget": ".allocation.budget:Budget",
    "waterfill": ".allocation.waterfill:Waterfill",
    "by_size": ".combinators.by_shape:BySize",
    "flat": ".combinators.by_shape:Flat",
    "induced": ".combinators.induced:Induced",
    "root": ".combinators.root:Root",
    "rotated": ".combinators.rotated:Rotated",
    "shrunk": ".combinators.then:Shrunk",
    "f16": ".dense:F16",
    "identity": ".dense:Identity",
    "atomo": ".lowrank.atomo:Atomo",
    "marginals": ".lowrank.marginals:Marginals",
    "powersgd": ".lowrank.powersgd:PowerSgd",
    "lowrank_unbiased": ".lowrank.random_projection:LowRankUnbiased",
    "rsvd": ".lowrank.rsvd:Rsvd",
    "svd": ".lowrank.svd:Svd",
    "tensor_train": ".lowrank.tensor_train:TensorTrain",
    "tucker": ".lowrank.tucker:Tucker",
    "ecsq": ".quantization.ecsq:Ecsq",
    "eden": ".quantization.eden:Eden",
    "eden_contractive": ".quantization.eden:EdenContractive",
    "natural": ".quantization.natural:Natural",
    "natural_stochastic": ".quantization.natural:NaturalStochastic",
    "natural_dithering": ".quantization.natural_dithering:NaturalDithering",
    "nf4": ".quantization.nf4:Nf4",
    "qsgd": ".quantization.qsgd:Qsgd",
    "terngrad": ".quantization.qsgd:TernGrad",
    "sign": ".quantization.sign:Sign",
    "sparse_dithering": ".quantization.sparse_dithering:SparseDithering",
    "sparse_dithering_unbiased": (
        ".quantization.sparse_dithering:SparseDitheringUnbiased"
    ),
    "dither": ".quantization.subtractive_dither:Dither",
    "dither_unbiased": ".quantization.subtractive_dither:DitherUnbiased",
    "uniform": ".quantization.uniform:Uniform",
    "uniform_stochastic": ".quantization.uniform:UniformStochastic",
    "sketch": ".sketch.sketch:Sketch",
    "md_greedy": ".sparse.by_importance:MdGreedy",
    "md_greedy_weighted": ".sparse.by_importance:MdGreedyWeighted",
    "md_weighted_greedy": ".sparse.by_importance:MdWeightedGreedy",
    "dct_topk": ".sparse.dct_topk:DctTopK",
    "md_stochastic": ".sparse.importance_sampling:MdStochastic",
    "randk": ".sparse.topk:RandK",
    "threshold": ".sparse.topk:Threshold",
    "topk": ".sparse.topk:TopK",
    "spherical": ".spherical.spherical:Spherical",
    "spherical_unbiased": ".spherical.spherical:SphericalUnbiased",
}
#: The class that defines and decodes each payload kind, by the kind's code on the wire.
BY_CODE = {
    0: ".dense:Identity",
    1: ".dense:F16",
    2: ".sparse.topk:TopK",
    3: ".sparse.topk:RandK",
    4: ".quantization.natural:Natural",
    5: ".quantization.sparse_dithering:SparseDithering",
    6: ".lowrank.svd:Svd",
    7: ".combinators.then:Shrunk",
    8: ".quantization.uniform:Uniform",
    9: ".quantization.sign:Sign",
    10: ".quantization.natural_dithering:NaturalDithering",
    12: ".quantization.eden:Eden",
    13: ".combinators.rotated:Rotated",
    14: ".quantization.subtractive_dither:Dither",
    16: ".spherical.spherical:Spherical",
    18: ".lowrank.random_projection:LowRankUnbiased",
    19: ".lowrank.tucker:Tucker",
    20: ".lowrank.tensor_train:TensorTrain",
    21: ".sketch.sketch:Sketch",
    22: ".combinators.induced:Induced",
    23: ".combinators.root:Root",
    24: ".allocation.waterfill:Waterfill",
    25: ".lowrank.marginals:Marginals",
    37804: ".quantization.nf4:Nf4",
    37807: ".sparse.dct_topk:DctTopK",
    61310: "..model.palette:Palette",
}
#: The public names of this package, which `fl_lowrank` exports too.
EXPORTS = {
    location.partition(":")[2]: location
    for location in (
        *BY_NAME.values(),
        ".combinators.then:Then",  # spec strings write it as ``>>``
        ".registry:COMPRESSORS",
        ".sketch.sketch:Peeled",
        ".sketch.sketch:peel",
    )
}
