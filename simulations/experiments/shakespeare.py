"""A language model on plays: ways to handle AdamW's moments between rounds.

Each client is a speaking role, so the amount of text varies widely. In each round 4 of
16 clients train a transformer with 0.42 million parameters, for 20 steps with a batch
size of 4. If Tiny Shakespeare is not in the data folder, the embedded text is used.

References
----------
Local Adam and DES-LOC, which average moments in float32, the latter every few rounds:
A. Iacob et al., "DES-LOC: Desynced Low Communication Adaptive Optimizers for Training
Foundation Models", 2025, arXiv 2505.22549. DiLoCo: see
`fl_lowrank.strategies.DiLoCo`. SparseLoCo: A. Sarfi et al., "Communication Efficient
LLM Pre-training with SparseLoCo", 2025, arXiv 2508.15706.
"""

from ..data.plays import text_dataset
from .experiment import Experiment

SHAKESPEARE = Experiment(
    description="ways to handle AdamW's moments in a language model",
    num_clients=16,
    choose_dataset=text_dataset,
    common={
        "model": "transformer-wide",
        "partition": "natural",
        "num-rounds": 30,
        "fraction-train": 0.25,
        "fraction-evaluate": 0.0,
        "evaluate-every": 5,
        "local-steps": 20,
        "batch-size": 4,
        "optimizer": "adamw",
        "lr": 0.006,
        "uplink": "identity()",
        "downlink": "identity()",
    },
    settings={
        "compressed": {"moments": "compressed", "uplink": "ecsq(nmse=0.1)"},
        "local-adam": {"moments": "float32"},
        "des-loc": {"moments": "periodic"},
        "local-moments": {"moments": "local"},
        "diloco": {"moments": "local", "strategy": "diloco", "server-lr": 0.7},
        "sparseloco": {
            "moments": "local",
            "uplink": "topk(fraction=0.03) >> uniform(bits=2)",
            "feedback": "ef(decay=0.95)",
        },
        "reset": {"moments": "reset"},
    },
)
