"""Prepares data and a pretrained model that are small enough for 128 simulated workers in one process."""

from __future__ import annotations

import random
import subprocess
from pathlib import Path

from experiments.harness.checkout import ROOT

FOLDER = ROOT / "data" / "many_ranks"
_DOCUMENTATION, _MESSAGES = ROOT / "data" / "documentation", ROOT / "data" / "gettext_en_de"
_TEXT_BYTES, _TUNING_BYTES, _NUM_PAIRS, _MAX_WORDS = 600_000, 140_000, 8000, 6
_PRETRAINING_STEPS, _LENGTH = 600, 32


def prepare() -> None:
    """Writes text/ for pre-training, pairs/ for translation, and model/ and tuning/ for fine-tuning."""
    if (FOLDER / "model").exists():  # It is written last.
        return
    for folder, script in ((_DOCUMENTATION, "get_documentation_text"), (_MESSAGES, "get_gettext_corpus.sh")):
        if not folder.exists():
            _run(ROOT / "scripts" / script)
    pages = _copy_pages("torch.*", _TEXT_BYTES, FOLDER / "pages")
    _run("pushreduce", "prepare-text", pages, "--vocabulary-size", 512, "--output", FOLDER / "text")
    _copy_pages("sklearn.*", _TUNING_BYTES, FOLDER / "tuning")
    _copy_pairs(FOLDER / "pairs")
    _run("pushreduce", "prepare-translation", FOLDER / "pairs", "--vocabulary-size", 512)
    _pretrain([each.read_text() for each in sorted(pages.iterdir())], FOLDER / "model")


def _run(*command: object) -> None:
    subprocess.run(list(map(str, command)), cwd=ROOT, check=True, timeout=3600)


def _copy_pages(pattern: str, num_bytes: int, target: Path) -> Path:
    """Copies random short pages of a package's documentation, until they have this size together."""
    pages = sorted(each for each in _DOCUMENTATION.glob(pattern) if each.stat().st_size < 8000)
    random.Random(0).shuffle(pages)
    target.mkdir(parents=True, exist_ok=True)
    while num_bytes > 0 and pages:
        page = pages.pop()
        num_bytes -= (target / page.name).write_bytes(page.read_bytes())
    return target


def _copy_pairs(target: Path) -> None:
    target.mkdir(exist_ok=True)
    for split, number in (("train", _NUM_PAIRS), ("validation", 256)):
        sides = [(_MESSAGES / f"{split}.{each}").read_text().split("\n") for each in ("en", "de")]
        pairs = [
            pair
            for pair in zip(*sides, strict=True)
            if all(0 < len(each.split()) <= _MAX_WORDS for each in pair)
        ]
        for language, lines in zip(
            ("en", "de"), zip(*random.Random(0).sample(pairs, number), strict=True), strict=True
        ):
            (target / f"{split}.{language}").write_text("\n".join(lines) + "\n")


def _pretrain(texts: list[str], target: Path) -> None:
    """Trains a tokenizer and a Llama with two layers on the texts, and saves them as a model on the Hub would be."""
    import torch
    import transformers
    from tokenizers import ByteLevelBPETokenizer

    core = ByteLevelBPETokenizer()
    core.train_from_iterator(texts, vocab_size=512, special_tokens=["<|end|>"], show_progress=False)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core._tokenizer, eos_token="<|end|>")
    tokens = torch.tensor(core.encode("\n".join(texts)).ids)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(vocab_size=512, bos_token_id=0, eos_token_id=0, **sizes)
    )
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 5e-3, total_steps=_PRETRAINING_STEPS)
    for starts in torch.randint(len(tokens) - _LENGTH, (_PRETRAINING_STEPS, 16, 1)):
        batch = tokens[starts + torch.arange(_LENGTH)]
        optimizer.zero_grad()
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        schedule.step()
    tokenizer.save_pretrained(target)
    model.save_pretrained(target)
