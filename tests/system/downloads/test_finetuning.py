"""The app in ``examples/finetuning`` learns, compresses, and saves its adapters.

The tests are slow because ``transformers`` and ``peft`` take 10 s to import.
"""

import importlib
import json
import tomllib
from pathlib import Path
from types import ModuleType

import pytest
from flwr.serverapp.strategy import Result

from fl_lowrank.strategies import Compressed
from tests.support.examples import FOLDER, run

REASON = "needs transformers and peft: pip install '.[finetuning]'"
CHAT = (
    "{% for m in messages %}Q:{{ m.content }}{% endfor %}"
    "{% if add_generation_prompt %}A:{% endif %}"
)


def fine_tune(
    monkeypatch: pytest.MonkeyPatch, num_clients: int, **changes: object
) -> tuple[Compressed, Result, list[float]]:
    """Run the app; return its strategy, result and perplexities from round 0 on."""
    pytest.importorskip("transformers", reason=REASON)
    pytest.importorskip("peft", reason=REASON)
    project = tomllib.loads((FOLDER / "finetuning" / "pyproject.toml").read_text())
    config = project["tool"]["flwr"]["app"]["config"] | changes
    strategy, result = run("finetuning", num_clients, config, monkeypatch)
    metrics = result.evaluate_metrics_serverapp.values()
    return strategy, result, [float(found["perplexity"]) for found in metrics]


def random_model(folder: Path, *, chats: bool = False) -> str:
    """Save a small GPT-2 with random weights, whose tokens are bytes."""
    transformers = pytest.importorskip("transformers", reason=REASON)
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    codes = {letter: code for code, letter in enumerate(letters)}
    tokenizer = Tokenizer(models.BPE(codes, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        eos_token=letters[0],
        chat_template=CHAT if chats else None,
    ).save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=len(letters),
        n_positions=512,
        n_embd=64,
        n_layer=2,
        n_head=4,
        initializer_range=0.1,
        bos_token_id=0,
        eos_token_id=0,
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return str(folder)


def test_a_language_model_is_fine_tuned(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    saved = tmp_path / "adapters"
    strategy, result, found = fine_tune(
        monkeypatch,
        2,
        **{
            "model": random_model(tmp_path / "model"),
            "num-rounds": 4,
            "lr": 0.02,
            "save-to": str(saved),
        },
    )
    assert found[-1] < 0.5 * found[0]
    assert all("lora" in name for name in result.arrays)
    first, *_ = strategy.ledger.rounds()
    # Clients already have the model, and mean moments are sent only from round 2 on.
    assert first["bytes_down"] < 0.1 * first["bytes_down_dense"]

    hub_requests = list[object]()
    monkeypatch.setattr(
        "peft.utils.other.file_exists",
        lambda *args, **kwargs: hub_requests.append((args, kwargs)),
    )
    monkeypatch.chdir(tmp_path)
    importlib.import_module("finetuning.use").main(saved.name, "Romeo:\n")
    assert not hub_requests  # the local folder is not looked up on the Hub
    first_line, *text = capsys.readouterr().out.splitlines()
    assert first_line == (
        f"perplexity {found[0]:.1f} without adapters, {found[-1]:.1f} with them"
    )
    assert text[0] == "Romeo:"


def test_client_reads_its_texts_from_data_path(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    model = random_model(tmp_path / "model")
    pytest.importorskip("peft", reason=REASON)
    monkeypatch.syspath_prepend(FOLDER / "finetuning")
    task = importlib.import_module("finetuning.task")
    texts = tmp_path / "texts.jsonl"
    texts.write_text('{"role": "Nurse", "text": "Rest."}\n' * 10)
    samples = task.client_samples(model, {"data-path": str(texts), "partition-id": 0})
    # A token of this model is a byte.
    assert [len(x) for x, _ in samples] == [64] * (10 * len("Nurse:\nRest.\n\n") // 64)


def test_demo_split_stays_disjoint_if_python_lacks_a_function(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(FOLDER / "finetuning")
    texts = importlib.import_module("finetuning.texts")
    tested = texts.demo(chats=True, test=True)
    monkeypatch.delattr("ast.unparse")  # early in the list of functions
    trained = texts.demo(chats=True, test=False)
    assert 10 < len(tested) < len(trained) / 10
    assert not [text for text in tested if text in trained]


def test_chat_model_is_trained_only_on_the_answers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    name = random_model(tmp_path / "model", chats=True)
    pytest.importorskip("peft", reason=REASON)
    monkeypatch.syspath_prepend(FOLDER / "finetuning")
    task = importlib.import_module("finetuning.task")
    texts = tmp_path / "texts.jsonl"
    texts.write_text(
        '{"instruction": "Add.", "input": "1 2", "output": "3"}\n\n'
        '{"instruction": "Greet.", "output": "Hello there"}\n'
    )
    samples = task.client_samples(name, {"data-path": str(texts)})
    decode = task.AutoTokenizer.from_pretrained(name).decode
    assert [decode(x[:-1]) for x, _ in samples] == [
        "Q:Add.\n\n1 2A:3",
        "Q:Greet.A:Hello there",
    ]
    learnt = [labels[labels != task.IGNORED] for _, labels in samples]
    assert [decode(x[:-1]) for x in learnt] == ["3", "Hello there"]
    # Padding does not change the loss.
    model = task.load_model(name).eval()
    alone = [
        len(x) * task.loss_of(model, [s]) for x, s in zip(learnt, samples, strict=True)
    ]
    together = task.loss_of(model, samples) * sum(map(len, learnt))
    assert together.item() == pytest.approx(sum(alone).item(), rel=1e-5)


@pytest.mark.network
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("model", [{}, {"model": "distilbert/distilgpt2"}], ids=str)
def test_a_model_is_downloaded_and_fine_tuned(
    model: dict[str, str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Run one short round with two clients and otherwise default settings."""
    changes = model | {"num-rounds": 1, "local-steps": 3, "save-to": str(tmp_path)}
    _, _, found = fine_tune(monkeypatch, 2, **changes)
    assert found[1] < 0.9 * found[0]
    assert (tmp_path / "adapter_model.safetensors").is_file()


GOOD = '{"instruction": "Add\u2028up.", "input": null, "output": "3", "id": 7}'


@pytest.fixture
def texts_module(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(FOLDER / "finetuning")
    return importlib.import_module("finetuning.texts")


@pytest.mark.parametrize(
    "form", ["{0}\r\n\r\n{0}", "[{0},{0}]", "\ufeff\n[\n  {0},\n  {0}\n]\n"]
)
def test_json_lines_and_json_arrays_are_read(
    form: str, texts_module: ModuleType, tmp_path: Path
) -> None:
    path = tmp_path / "data.json"
    path.write_bytes(form.format(GOOD).encode())
    record = {"instruction": "Add\u2028up.", "input": "", "output": "3"}
    assert texts_module.read(path, chats=True) == [record] * 2


@pytest.mark.parametrize("form", ["{0}\n\n{1}\n{0}", "[\n{0},\n{1},\n{0}]"])
@pytest.mark.parametrize(
    ("record", "reason"),
    [
        ('{"instruction": "Add."}', '"output", found no such key'),
        ('{"instruction": null, "output": "3"}', '"instruction", found null'),
        ('{"instruction": "Add.", "input": [1], "output": ""}', '"input", found .1.'),
        ('"Add."', "expected an object"),
        ('{"instruction": Add.}', "invalid JSON in column 17"),
        ('{"instruction": "\udce9"}', "expected UTF-8"),
    ],
)
def test_invalid_record_is_reported_with_file_and_line(
    form: str, record: str, reason: str, texts_module: ModuleType, tmp_path: Path
) -> None:
    path = tmp_path / "data.json"
    path.write_bytes(form.format(GOOD, record).encode(errors="surrogateescape"))
    with pytest.raises(ValueError, match=rf"data\.json, line 3: .*{reason}"):
        texts_module.read(path, chats=True)


@pytest.mark.parametrize("content", ["", "\n", "[]"])
def test_file_without_records_is_reported(
    content: str, texts_module: ModuleType, tmp_path: Path
) -> None:
    path = tmp_path / "data.json"
    path.write_text(content)
    with pytest.raises(ValueError, match=r"data\.json: expected at least one record"):
        texts_module.read(path)


def test_long_samples_keep_their_instruction_and_the_start_of_their_answer(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    name = random_model(tmp_path / "model", chats=True)
    pytest.importorskip("peft", reason=REASON)
    monkeypatch.syspath_prepend(FOLDER / "finetuning")
    task = importlib.import_module("finetuning.task")
    records = [
        {"instruction": "Count.", "input": "i" * inputs, "output": "1" + "o" * outputs}
        for inputs, outputs in [(0, 5000), (5000, 0), (5000, 5000)]
    ]
    path = tmp_path / "data.json"
    path.write_text(json.dumps(records))
    decode = task.AutoTokenizer.from_pretrained(name).decode
    samples = task.client_samples(name, {"data-path": str(path)})
    assert [int((y != task.IGNORED).sum()) for _, y in samples] == [502, 2, 256]
    for tokens, _ in samples:
        assert len(tokens) == 512
        assert decode(tokens).startswith("Q:Count.")
        assert "A:1" in decode(tokens)
