"""Small, untrained architectures from torchvision, timm and transformers."""

from functools import partial

import torch
from torch import Tensor, nn

NUM_CLASSES = 4
BATCH_SIZE = 8


def _build_torchvision(name: str, **options: object) -> nn.Module:
    from torchvision import models

    stage = models.convnext.CNBlockConfig
    smaller = {
        "vit": partial(models.VisionTransformer, 32, 8, 3, 4, 32, 64),
        "swin": partial(models.SwinTransformer, [4, 4], 16, [2, 2], [2, 4], [4, 4]),
        "convnext": partial(models.ConvNeXt, [stage(16, 32, 3), stage(32, None, 3)]),
        "densenet": partial(models.DenseNet, 8, (3, 3), 16),
    }
    build = smaller.get(name, partial(models.get_model, name))
    return build(num_classes=NUM_CLASSES, **options)


def _build_timm(name: str, **options: object) -> nn.Module:
    import timm

    return timm.create_model(name, pretrained=False, num_classes=NUM_CLASSES, **options)


def _build_transformer(name: str, **options: object) -> nn.Module:
    import transformers

    config = transformers.AutoConfig.for_model(
        name,
        vocab_size=200,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=3,
        num_attention_heads=4,
        num_key_value_heads=4,
        max_position_embeddings=32,
        num_labels=NUM_CLASSES,
        pad_token_id=0,
        **options,
    )
    return transformers.AutoModelForSequenceClassification.from_config(config)


NETWORKS = {
    "shufflenet": partial(_build_torchvision, "shufflenet_v2_x0_5"),
    "mobilenet_v2": partial(_build_torchvision, "mobilenet_v2", width_mult=0.25),
    "mobilenet_v3": partial(_build_torchvision, "mobilenet_v3_small", width_mult=0.25),
    "densenet": partial(_build_torchvision, "densenet"),
    "vit": partial(_build_torchvision, "vit"),
    "swin": partial(_build_torchvision, "swin"),
    "convnext": partial(_build_torchvision, "convnext"),
    "resnet": partial(_build_timm, "resnet18", channels=(8, 16, 16, 32)),
    "efficientnet": partial(_build_timm, "test_efficientnet"),
    "efficientnet_gn": partial(_build_timm, "test_efficientnet_gn"),
    "nfnet": partial(_build_timm, "test_nfnet"),
    "byobnet": partial(_build_timm, "test_byobnet"),
    "mambaout": partial(_build_timm, "test_mambaout"),
    "bert": partial(_build_transformer, "bert"),
    "roberta": partial(_build_transformer, "roberta"),
    "albert": partial(_build_transformer, "albert"),
    "gpt2": partial(_build_transformer, "gpt2"),
    "gpt_neox": partial(_build_transformer, "gpt_neox"),
    "llama": partial(_build_transformer, "llama"),
    "qwen2": partial(_build_transformer, "qwen2"),
}


def compute_loss(model: nn.Module) -> Tensor:
    """Return the loss on a random batch of texts or images that show their classes."""
    labels = torch.arange(BATCH_SIZE) % NUM_CLASSES
    if type(model).__module__.startswith("transformers"):
        tokens = torch.randint(1, 50, (BATCH_SIZE, 12)) + 50 * labels[:, None]
        return model(tokens, labels=labels).loss
    images = torch.randn(BATCH_SIZE, 3, 32, 32) + labels[:, None, None, None] / 2
    return nn.functional.cross_entropy(model(images), labels)
