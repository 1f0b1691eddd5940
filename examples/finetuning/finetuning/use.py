"""Loads the saved adapters with plain PEFT, and generates an answer to a prompt.

``python -m finetuning.use FOLDER "What does json.dumps do?"``
"""

import sys

import torch
from peft import PeftConfig, PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from .task import perplexity, prompt, test_samples


def main(folder: str, text: str) -> None:
    """Print the perplexity without and with the adapters, and a generated answer."""
    name = PeftConfig.from_pretrained(folder).base_model_name_or_path
    # AutoPeftModelForCausalLM would ask the model hub for a repository named `folder`.
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model = PeftModel.from_pretrained(model, folder)
    samples = test_samples(name)
    with model.disable_adapter():
        before = perplexity(model, samples)
    after = perplexity(model, samples)
    print(f"perplexity {before:.1f} without adapters, {after:.1f} with them")

    tokenizer = AutoTokenizer.from_pretrained(name)
    asked = torch.tensor([prompt(tokenizer, text)])
    torch.manual_seed(0)
    (tokens,) = model.generate(
        input_ids=asked,
        attention_mask=torch.ones_like(asked),
        max_new_tokens=60,
        do_sample=True,
        top_p=0.9,
        pad_token_id=tokenizer.eos_token_id,
    )
    begin = asked.shape[1] if tokenizer.chat_template else 0
    print(tokenizer.decode(tokens[begin:], skip_special_tokens=True))


if __name__ == "__main__":
    main(*sys.argv[1:])
