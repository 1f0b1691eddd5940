"""`build_gradient_fn` finds the tensors of parts, renamed arrays and peft adapters."""

import pytest
import torch
from torch import nn

from fl_lowrank.clients import build_gradient_fn, run_log
from fl_lowrank.errors import InputError, SettingError

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
TOKENS = torch.arange(12).reshape(2, 6)
NAMES = ["2.weight", "0.weight"]


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))


def compute_loss(model, *_):
    return model(X).square().mean()


@pytest.mark.parametrize("keys", [["0", "1"], ["head", "body"], NAMES])
def test_names_assign_the_arrays_in_their_order(keys, caplog):
    model = build_model()
    arrays = {key: torch.randn(4, 4) for key in [*keys, "variate"]}
    gradient = build_gradient_fn(model, compute_loss, names=iter(NAMES))
    found = gradient(arrays, None, None)
    names = dict(zip(keys, NAMES, strict=True))
    model.load_state_dict({names[key]: arrays[key] for key in keys}, strict=False)
    compute_loss(model).backward()
    expected = {key: model.get_parameter(names[key]).grad for key in keys}
    torch.testing.assert_close(found, expected)
    assert not caplog.messages


@pytest.mark.parametrize("names", [None, NAMES, ["0.bias"]])
def test_the_error_for_a_part_of_the_model_advises_names(names):
    gradient = build_gradient_fn(build_model(), compute_loss, names=names)
    with pytest.raises(InputError, match=r"found \[0 \[4, 4\]\].*pass names="):
        gradient({"0": torch.eye(4)}, None, None)


@pytest.mark.parametrize(
    ("names", "found"),
    [
        ("0.weight", "str"),
        (set(NAMES), "set"),
        (3, "int"),
        ([], r"\[\]"),
        (["0.bias", "head"], r"\[head\]"),
        (["0.bias", "0.bias"], r"\[0.bias\]"),
    ],
)
def test_invalid_names_are_rejected(names, found):
    with pytest.raises(SettingError, match=f"found {found}; pass names="):
        build_gradient_fn(build_model(), compute_loss, names=names)


def test_a_renamed_layer_is_reported_once(caplog):
    model = build_model()
    gradient = build_gradient_fn(model, compute_loss)
    arrays = model.state_dict() | {"classifier": torch.eye(4)}
    gradient(arrays, None, None)
    assert not caplog.messages  # each parameter has its array
    del arrays["2.weight"]
    for _ in range(2):
        gradient(arrays, None, None)
    (line,) = caplog.messages
    assert "[classifier] get no gradient" in line


@pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated")
@pytest.mark.parametrize("form", ["named", "list", "list with names"])
@pytest.mark.parametrize(
    "kind", ["lora", "dora", "ia3", "prompt", "saved", "second", "checkpointed"]
)
def test_arrays_may_come_from_get_peft_model_state_dict(kind, form):
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8}
    base = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=2)
    )
    if kind == "checkpointed":
        base.gradient_checkpointing_enable({"use_reentrant": True})
    configs = {
        "dora": peft.LoraConfig(r=2, use_dora=True),
        "ia3": peft.IA3Config(),
        "prompt": peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
        "saved": peft.LoraConfig(r=2, modules_to_save=["input_layernorm", "lm_head"]),
    }
    model = peft.get_peft_model(base, configs.get(kind, peft.LoraConfig(r=2)))
    if kind == "second":
        model.add_adapter("second", peft.LoraConfig(r=2))
        model.set_adapter("second")
    adapter = model.active_adapter

    def read_adapter():
        return peft.get_peft_model_state_dict(model, adapter_name=adapter)

    def predict_tokens(model, *_):
        return model(input_ids=TOKENS, labels=TOKENS).loss

    named = {name: torch.randn_like(x) for name, x in read_adapter().items()}
    keys = list(named if form == "named" else map(str, range(len(named))))
    names = list(named) if form == "list with names" else None
    gradient = build_gradient_fn(model, predict_tokens, names=names)
    found = gradient(dict(zip(keys, named.values(), strict=True)), None, None)

    peft.set_peft_model_state_dict(model, named, adapter)
    predict_tokens(model).backward()
    for x in model.parameters():
        if x.requires_grad:
            x.data = x.grad  # so that peft names the gradients
    expected = dict(zip(keys, read_adapter().values(), strict=True))
    torch.testing.assert_close(found, expected)


def build_lora_model(peft, *adapters):
    config = peft.LoraConfig(r=2, target_modules=["0", "2"], init_lora_weights=False)
    model = peft.get_peft_model(build_model(), config, adapters[0])
    for adapter in adapters[1:]:
        model.add_adapter(adapter, config)
    return model


def check_default_adapter(model, keys):
    """Check that arrays with these keys get the gradients of the default adapter."""
    tensors = [x for name, x in model.named_parameters() if ".default." in name]
    arrays = {key: x.detach().clone() for key, x in zip(keys, tensors, strict=True)}
    found = build_gradient_fn(model, compute_loss)(arrays, None, None)
    expected = torch.autograd.grad(compute_loss(model.requires_grad_()), tensors)
    torch.testing.assert_close(found, dict(zip(keys, expected, strict=True)))


def test_a_module_may_have_its_own_attribute_peft_config():
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig()
    for value in config, None, "lora", {}, {"r": 2}, {"default": config}:
        for is_list in True, False:
            model = nn.Sequential(build_lora_model(peft, "default"))
            model.peft_config = value
            named = peft.get_peft_model_state_dict(model[0])
            check_default_adapter(model, "0123" if is_list else named)


@pytest.mark.parametrize("is_list", [True, False])
@pytest.mark.parametrize("trained", [".personal.", ".default.", ".lora_"])
def test_the_default_adapter_has_precedence_while_it_is_in_use(trained, is_list):
    peft = pytest.importorskip("peft")
    model = build_lora_model(peft, "personal", "default")
    model.base_model.set_adapter(["personal", "default"])
    for name, x in model.named_parameters():
        x.requires_grad = trained in name
    named = peft.get_peft_model_state_dict(model)
    check_default_adapter(model, "0123" if is_list else named)


@pytest.mark.parametrize(
    ("trained", "is_active"),
    [(".task.", True), (".task.", False), (".default.", True), (".lora_", True)],
)
@pytest.mark.parametrize("form", ["peft", "list", "names", "state", "whole list"])
def test_a_frozen_default_adapter_warns_once_unless_the_arrays_are_identified(
    form, trained, is_active, caplog, monkeypatch
):
    peft = pytest.importorskip("peft")
    monkeypatch.setattr(run_log, "_logged", {})
    model = build_lora_model(peft, "default", "task")
    model.base_model.set_adapter(["default", "task"] if is_active else "task")
    for name, x in model.named_parameters():
        x.requires_grad = trained in name
    task = {name: x for name, x in model.named_parameters() if ".task." in name}
    named = peft.get_peft_model_state_dict(model, adapter_name="task")
    arrays = {"state": task, "whole list": model.state_dict()}.get(form, named)
    if "list" in form:
        arrays = {str(i): x for i, x in enumerate(arrays.values())}
    names = list(task) if form == "names" else None
    for _ in range(2):
        found = build_gradient_fn(model, compute_loss, names=names)(arrays, None, None)
    if trained == ".task." and form in ("peft", "list"):
        (line,) = caplog.messages
        assert '"default" is frozen while "task" is trainable' in line
        assert "names=" in line
    else:
        assert not caplog.messages
    if names:
        loss = compute_loss(model.requires_grad_())
        expected = torch.autograd.grad(loss, list(task.values()))
        torch.testing.assert_close(tuple(found.values()), expected)


def test_a_frozen_default_adapter_of_another_rank_is_named_too(caplog, monkeypatch):
    peft = pytest.importorskip("peft")
    monkeypatch.setattr(run_log, "_logged", {})
    model = build_lora_model(peft, "default")
    model.add_adapter("task", peft.LoraConfig(r=3, target_modules=["0"]))
    for name, x in model.named_parameters():
        x.requires_grad = ".task." in name
    arrays = peft.get_peft_model_state_dict(model, adapter_name="task")
    with pytest.raises(InputError, match="names="):
        build_gradient_fn(model, compute_loss)(arrays, None, None)
    assert '"default" is frozen' in caplog.text
