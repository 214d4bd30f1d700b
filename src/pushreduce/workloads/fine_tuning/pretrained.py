"""Loads a Hugging Face causal language model and its tokenizer, adds LoRA adapters, and saves the result."""

from __future__ import annotations

import errno
import json
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch
import transformers
from safetensors import SafetensorError
from torch import Tensor, nn
from transformers import (
    AttentionMaskInterface,
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
)
from transformers.masking_utils import sdpa_mask

from pushreduce.communication.interface.broadcast import digest_of
from pushreduce.workloads.components.fingerprint import fingerprint

_LORA_ALPHA_PER_RANK = 2
_unpadded_configs: WeakValueDictionary[int, Any] = WeakValueDictionary()  # Configs cannot be hashed.


class Pretrained:
    """A model on the Hugging Face Hub or in a folder. Code that comes with a model is never run.

    Raises:
        ValueError: The model cannot be loaded, or is not a causal language model.
    """

    def __init__(self, name: str, lora_rank: int | None) -> None:
        self.name, self._lora_rank = name, lora_rank
        self.has_adapters = lora_rank is not None
        path = Path(name)
        if not path.is_dir() and (path.exists() or name.startswith((".", "/"))):
            raise ValueError(
                f"--model {name} is not a folder: give the folder that holds the model's config.json"
            )
        if (path / "adapter_config.json").is_file() and not (path / "config.json").is_file():
            raise ValueError(
                f"--model {name} holds only LoRA adapters: continue their run with --resume, or merge them into their "
                "base model with peft's merge_and_unload()"
            )
        if lora_rank is not None:
            import peft  # noqa: F401  # A missing package should be reported before a long download.
        # An adapter's folder names its base model, and may be loaded from any working directory.
        self._source = str(path.resolve()) if path.is_dir() else name
        with self._loading():
            config = AutoConfig.from_pretrained(self._source, trust_remote_code=False)
            self.tokenizer: Any = AutoTokenizer.from_pretrained(self._source, trust_remote_code=False)
        self.max_length: int | None = getattr(config.get_text_config(), "max_position_embeddings", None)
        if getattr(config, "quantization_config", None):
            raise ValueError(
                f"--model {name} is quantised, which is not supported: use the model that it was made from"
            )
        model = self._load()
        self._check_fits(model)
        self.num_tokens: int = model.get_input_embeddings().num_embeddings
        """The number of tokens for which the model has an embedding."""
        self.checksum = fingerprint(*(digest_of(each) for each in model.parameters()))
        """A hash of the pretrained weights, by which hosts compare their copies instead of sending them."""

    def describe(self) -> bytes:
        """Returns the content of a file that identifies the weights and the tokens, wherever a host keeps them."""
        tokens = fingerprint(json.dumps(self.tokenizer.get_vocab(), sort_keys=True).encode())
        return (json.dumps({"weights": self.checksum, "vocabulary": tokens}, indent=2) + "\n").encode()

    def build(self) -> CausalModel:
        """Returns the model to train. Adapters are initialised from torch's global generator."""
        model = self._load()
        _skip_search_for_padding(model)
        if self._lora_rank is not None:
            from peft import LoraConfig, get_peft_model

            rank = self._lora_rank
            config = LoraConfig(
                r=rank,
                lora_alpha=_LORA_ALPHA_PER_RANK * rank,
                target_modules="all-linear",
                task_type="CAUSAL_LM",
            )
            with warnings.catch_warnings():
                # peft adapts this option to GPT-2's layers itself.
                warnings.filterwarnings("ignore", "fan_in_fan_out")
                model = get_peft_model(model, config)
        return CausalModel(model).train()

    def continuation(self, model: CausalModel, prompt: Tensor, num_tokens: int) -> str:
        """Returns the most likely next tokens after `prompt` [1, length], chosen one by one, as text."""
        if self.max_length is not None:
            num_tokens = min(num_tokens, self.max_length - prompt.shape[1])
        if num_tokens < 1:
            return ""
        with _quiet():
            tokens = model.inner.generate(
                input_ids=prompt,
                attention_mask=torch.ones_like(prompt),
                max_new_tokens=num_tokens,
                do_sample=False,
            )
        return str(self.tokenizer.decode(tokens[0, prompt.shape[1] :]))

    def save(self, model: CausalModel, directory: Path) -> None:
        """Writes the model, or its adapters, and the tokenizer for `from_pretrained`."""
        # peft would otherwise ask the Hub whether the vocabulary has changed.
        options = {} if self._lora_rank is None else {"save_embedding_layers": False}
        try:
            with _quiet():
                model.inner.save_pretrained(directory, **options)
                self.tokenizer.save_pretrained(directory)
        except SafetensorError as error:  # This is how it reports a full disk.
            raise OSError(errno.EIO, str(error)) from error

    def _load(self) -> Any:
        with self._loading():
            model, report = AutoModelForCausalLM.from_pretrained(
                self._source, dtype="auto", trust_remote_code=False, output_loading_info=True
            )
        if missing := sorted(report["missing_keys"]):
            raise ValueError(
                f"--model {self.name} lacks weights that a causal language model needs, such as {missing[0]}: choose a "
                "model for text generation"
            )
        return model

    @torch.no_grad()
    def _check_fits(self, model: Any) -> None:
        """Refuses an encoder such as BERT, which would see the token that it is to predict, and a wrong tokenizer."""
        first, second = (
            model(torch.tensor([[1, last]]), use_cache=False).logits[0, 0].float() for last in (2, 3)
        )
        if getattr(model.config, "is_encoder_decoder", False) or not torch.allclose(
            first, second, rtol=1e-3, atol=1e-5
        ):
            raise ValueError(
                f"--model {self.name} is not a causal language model: choose a model for text generation"
            )
        tokenizer = self.tokenizer
        tokens = tokenizer("Some text", add_special_tokens=False)["input_ids"]
        if (
            not tokenizer.is_fast
            or not set(tokens) - {tokenizer.unk_token_id}
            or tokenizer.eos_token_id is None
        ):
            raise ValueError(
                f"--model {self.name} has no usable tokenizer: it needs a tokenizer.json and an end-of-sequence token"
            )

    @contextmanager
    def _loading(self) -> Iterator[None]:
        try:
            with _quiet():
                yield
        except Exception as error:
            # The Hub's client, safetensors and the tokenizers each have their own errors.
            reason = " ".join(str(error).split())[:300] or type(error).__name__
            if not Path(self._source).is_dir():
                reason = f"it is not a folder in {Path.cwd()}, and the Hub says: {reason}"
            raise ValueError(
                f"--model {self.name} cannot be loaded ({reason}): give the name of a causal language model on the "
                "Hugging Face Hub, or a folder that save_pretrained has written"
            ) from error


class CausalModel(nn.Module):
    """Maps tokens [batch, length] to logits [batch, length, vocabulary].

    Its state leaves out frozen weights, so checkpoints neither store them nor carry them between hosts.
    """

    def __init__(self, inner: Any) -> None:
        super().__init__()
        self.inner = inner
        self.register_state_dict_post_hook(_leave_out_frozen)
        self.register_load_state_dict_post_hook(_accept_missing_frozen)

    def forward(self, tokens: Tensor) -> Tensor:
        # Padding follows the tokens, so the causal mask already hides it. Without a mask, Transformers would wait for
        # the GPU to search for packed sequences.
        logits: Tensor = self.inner(
            input_ids=tokens, attention_mask=torch.ones_like(tokens), use_cache=False
        ).logits
        return logits

    def frozen_names(self) -> set[str]:
        return {
            name for name, each in self.named_parameters(remove_duplicate=False) if not each.requires_grad
        }

    def cast(self, dtype: torch.dtype) -> None:
        """Gives the frozen weights `dtype`, and the trained ones at least float32.

        Raises:
            ValueError: `dtype` is bfloat16, and no weight is frozen.
        """
        if dtype != torch.bfloat16:
            self.to(dtype)
        elif not self.frozen_names():
            raise ValueError(
                "--dtype bfloat16 would round most updates of a pretrained model away: use --autocast bfloat16, or "
                "--lora-rank"
            )
        else:  # The buffers stay as they are, because rotary frequencies in bfloat16 would misplace later tokens.
            for each in self.parameters():
                each.data = each.data.to(torch.float32 if each.requires_grad else dtype)


def _skip_search_for_padding(model: Any) -> None:
    """Keeps a model from waiting for the GPU in every forward pass, only to find that its mask is all ones."""
    config = model.config.get_text_config()
    _unpadded_configs[id(config)] = config
    # An attention under a new name would not do, because some models compute differently unless it is "sdpa".
    AttentionMaskInterface.register("sdpa", _sdpa_mask)


def _sdpa_mask(*arguments: Any, **keywords: Any) -> Any:
    if not torch.compiler.is_compiling() and id(keywords.get("config")) in _unpadded_configs:
        keywords["attention_mask"] = None
    return sdpa_mask(*arguments, **keywords)


def _leave_out_frozen(model: CausalModel, state: dict[str, Any], prefix: str, _: Any) -> None:
    for name in model.frozen_names():
        state.pop(prefix + name, None)


def _accept_missing_frozen(model: CausalModel, keys: Any) -> None:
    frozen = model.frozen_names()
    keys.missing_keys[:] = [name for name in keys.missing_keys if name not in frozen]


@contextmanager
def _quiet() -> Iterator[None]:
    """Hides the progress bars and reports that every rank would print. What matters in them is checked here."""
    log = transformers.utils.logging
    verbosity, has_bars = log.get_verbosity(), log.is_progress_bar_enabled()
    log.set_verbosity_error()
    log.disable_progress_bar()
    try:
        yield
    finally:
        log.set_verbosity(verbosity)
        if has_bars:
            log.enable_progress_bar()
