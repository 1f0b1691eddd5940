"""The learning-rate schedule of decentralised runs."""

from .settings import DecentralisedSettings


def learning_rate(
    settings: DecentralisedSettings, step: int, steps_per_epoch: int, num_clients: int
) -> float:
    """Return the learning rate: linear warm-up, then step decay at the milestones.

    P. Goyal et al., "Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour", 2017,
    arXiv 1706.02677: sections 2.1 (linear scaling) and 2.2 (gradual warm-up).
    """
    rate = settings.lr * (num_clients if settings.lr_scaling == "linear" else 1)
    warmup = settings.warmup_epochs * steps_per_epoch
    if step + 1 < warmup:
        rate *= (step + 1) / warmup
    total = settings.epochs * steps_per_epoch
    passed = sum(step >= share * total for share in settings.milestone_shares())
    return float(rate * 0.1**passed)
