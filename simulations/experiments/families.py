"""The three families of compressors against the default, all with error feedback.

100 clients hold a third of Fashion-MNIST, with Dirichlet(0.3) labels and power-law
sizes, and 20 of them train in each round. The families were tuned on seed 1 to about
equal uplink bytes; the default chooses its own size. Sparse dithering sends a fifth
more than the other two even at the end of its range, as ``nu`` must be below 1.
Compressed runs have the default downlink.

``families-long`` trains the same rows to convergence on all samples. It adds top-k,
whose fraction gives the uplink bytes of the importance weights on seed 1. Its last two
rows weight by importance again, and select a fifth as many entries, with and without
error feedback.
"""

from dataclasses import replace

from .experiment import Experiment

_IMPORTANCE = "md_weighted_greedy(fraction=0.15, limit=1.0, steps=2) >> natural()"
_SPARSER = "md_weighted_greedy(fraction=0.03, limit=1.0, steps=2) >> natural()"

FAMILIES = Experiment(
    description="low-rank, sparse dithering and importance, on 100 non-IID clients",
    num_clients=100,
    common={
        "dataset": "fashion-mnist",
        "model": "mlp",
        "train-samples": 20000,
        "alpha": 0.3,
        "fraction-train": 0.2,
        "fraction-evaluate": 0.0,
        "num-rounds": 12,
        "local-epochs": 1,
    },
    settings={
        "uncompressed": {"uplink": "identity()"},
        "default": {},
        "low-rank": {"uplink": "powersgd(rank=23) >> ecsq(nmse=0.01)"},
        "sparse dithering": {"uplink": "sparse_dithering(nu=0.99)"},
        "importance": {"uplink": _IMPORTANCE},
    },
    other_task_note=(
        "The families' spec strings were tuned for equal bytes among the three on the "
        "built-in task, an MLP on Fashion-MNIST. Their bytes may differ on this task, "
        "so compare the accuracy against the traffic in traffic.png, or run the "
        "experiment tradeoff."
    ),
)

FAMILIES_LONG = replace(
    FAMILIES,
    description="the same for 80 rounds, also with top-k and without error feedback",
    common={
        **FAMILIES.common,
        "train-samples": 0,
        "fraction-train": 0.1,
        "num-rounds": 80,
        "evaluate-every": 4,
        "lr-end-factor": 0.05,
    },
    settings={
        **FAMILIES.settings,
        "top-k": {"uplink": "topk(fraction=0.15) >> natural()"},
        "sparser importance": {"uplink": _SPARSER},
        "sparser importance without feedback": {
            "uplink": _SPARSER,
            "feedback": "plain",
        },
    },
)
