"""The model, tokenization and loss.

A chat model learns to answer instructions. Any other model learns to continue speeches
from plays.
"""

import math
from collections.abc import Sequence
from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, UserConfig
from peft import LoraConfig, PeftModel, get_peft_model, get_peft_model_state_dict
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerBase

from fl_lowrank import build_initial_model

from .texts import Text, demo, read

#: Length of a sample of speeches, in tokens.
LENGTH = 64
#: Maximum length of an instruction with its answer, in tokens.
MAX_LENGTH = 512
#: The label of a token that the loss ignores.
IGNORED = -100

#: Tokens, and their labels.
Sample = tuple[Tensor, Tensor]


def load_model(name: str) -> PeftModel:
    """Load a pretrained model, and add LoRA adapters initialized from a fixed seed."""
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    adapters = LoraConfig(
        task_type="CAUSAL_LM",
        r=8,
        lora_alpha=16,
        target_modules="all-linear",
        fan_in_fan_out=model.config.model_type == "gpt2",  # transposed weights
    )
    return build_initial_model(lambda: get_peft_model(model, adapters), seed=0)


def initial_arrays(context: Context) -> ArrayRecord:
    """Return the initial adapters, which server and clients compute alike."""
    model = load_model(str(context.run_config["model"]))
    return ArrayRecord(get_peft_model_state_dict(model))


def client_samples(name: str, node: UserConfig) -> list[Sample]:
    """Return a client's samples, from its own file or its partition of the demo."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    chats = bool(tokenizer.chat_template)
    if "data-path" in node:  # a deployed client
        path = Path(str(node["data-path"]))
        if samples := _samples(tokenizer, read(path, chats=chats)):
            return samples
        msg = f"{path}: expected at least {LENGTH} tokens, found fewer; add more text"
        raise ValueError(msg)
    texts = demo(chats=chats, test=False)
    client, num_clients = int(node["partition-id"]), int(node["num-partitions"])
    begin, end = (len(texts) * i // num_clients for i in (client, client + 1))
    return _samples(tokenizer, texts[begin:end])


def test_samples(name: str) -> list[Sample]:
    """Return held-out samples, which no simulated client trains on."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    return _samples(tokenizer, demo(chats=bool(tokenizer.chat_template), test=True))


def loss_of(model: torch.nn.Module, samples: Sequence[Sample]) -> Tensor:
    """Return the mean cross-entropy of the tokens whose label is not `IGNORED`."""
    tokens, labels = (
        pad_sequence(list(part), batch_first=True, padding_value=padding)
        for part, padding in zip(zip(*samples, strict=True), (0, IGNORED), strict=True)
    )
    # Attention is causal, so padding at the end needs no mask.
    return model(input_ids=tokens, labels=labels).loss


@torch.no_grad()
def perplexity(model: torch.nn.Module, samples: Sequence[Sample]) -> float:
    """Return the exponential of the mean batch loss."""
    losses = [loss_of(model, samples[i : i + 16]) for i in range(0, len(samples), 16)]
    return math.exp(float(torch.stack(losses).mean()))


def prompt(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    """Tokenize a prompt, with the chat template if the model has one."""
    if not tokenizer.chat_template:
        return tokenizer.encode(text)
    chat = [{"role": "user", "content": text}]
    return tokenizer.apply_chat_template(
        chat, add_generation_prompt=True, return_dict=False
    )


def _samples(tokenizer: PreTrainedTokenizerBase, texts: list[Text]) -> list[Sample]:
    if tokenizer.chat_template:
        return [_chat_sample(tokenizer, text) for text in texts]
    whole = "".join("{role}:\n{text}\n\n".format(**text) for text in texts)
    tokens = torch.tensor(tokenizer.encode(whole, verbose=False))
    return [(x, x) for x in tokens.split(LENGTH) if len(x) == LENGTH]


def _chat_sample(tokenizer: PreTrainedTokenizerBase, text: Text) -> Sample:
    """Tokenize an instruction with its answer; only the answer counts in the loss.

    A sample is truncated to `MAX_LENGTH`, of which prompt and answer can each claim
    half. The answer loses its end. The prompt loses its middle, because it begins with
    the instruction and ends with the template's cue to answer.
    """
    question = f"{text['instruction']}\n\n{text.get('input', '')}".strip()
    asked = prompt(tokenizer, question)
    answer = tokenizer.encode(text["output"], add_special_tokens=False)
    answer.append(tokenizer.eos_token_id)
    room = max(MAX_LENGTH - len(answer), MAX_LENGTH // 2)
    if len(asked) > room:
        asked = asked[: room - room // 4] + asked[-(room // 4) :]
    tokens, labels = asked + answer, [IGNORED] * len(asked) + answer
    return torch.tensor(tokens[:MAX_LENGTH]), torch.tensor(labels[:MAX_LENGTH])
