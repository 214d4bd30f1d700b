"""Loads a Hugging Face causal language model and its tokenizer, adds LoRA adapters, and saves the result."""

from __future__ import annotations

import errno
import json
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch
import transformers
from safetensors import SafetensorError
from torch import Tensor
from transformers import (
    AttentionMaskInterface,
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
    BitsAndBytesConfig,
)
from transformers.masking_utils import sdpa_mask

from pushreduce import patches
from pushreduce.communication.interface.broadcast import digest_of
from pushreduce.settings.error_text import listed
from pushreduce.workloads.components.fingerprint import fingerprint
from pushreduce.workloads.fine_tuning.causal_model import CausalModel
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.sources import check_model_path
from pushreduce.workloads.fine_tuning.templates import template_named

_LORA_ALPHA_PER_RANK = 2
_unpadded_configs: WeakValueDictionary[int, Any] = WeakValueDictionary()  # Configs cannot be hashed.


class Pretrained:
    """A model on the Hugging Face Hub or in a folder. Code that comes with a model is never run.

    Raises:
        ValueError: The model cannot be loaded, or is not a causal language model.
    """

    def __init__(self, name: str, settings: FineTuningSettings) -> None:
        self.name = name
        self.settings = settings
        self.stop_token: int | None = None
        """If it is set, generation also ends at this token."""
        self.has_adapters = settings.lora_rank is not None
        check_model_path(name)
        path = Path(name)
        if self.has_adapters:
            import peft  # noqa: F401  # A missing package should be reported before a long download.

            patches.install("peft.import_utils:is_torchao_available", _unless_too_old)
        if settings.load_in_4bit:
            import bitsandbytes  # noqa: F401
        # An adapter's folder names its base model, and may be loaded from any working directory.
        self._source = str(path.resolve()) if path.is_dir() else name
        with self._loading():
            config = AutoConfig.from_pretrained(self._source, trust_remote_code=False)
            self.tokenizer: Any = AutoTokenizer.from_pretrained(self._source, trust_remote_code=False)
        if settings.chat_template is not None:
            self.tokenizer.chat_template = template_named(
                settings.chat_template, self.tokenizer, _tokenizer_of
            )
        self.max_length: int | None = getattr(config.get_text_config(), "max_position_embeddings", None)
        if getattr(config, "quantization_config", None):
            raise ValueError(
                f"--model {name} is quantised, which is not supported: use the model that it was made from, "
                "with --load-in-4bit"
            )
        model = self._load()
        self._check_fits(model)
        if settings.packing:
            self._check_packing(model)
        if settings.gradient_checkpointing and not model.supports_gradient_checkpointing:
            raise ValueError(
                f"--model {name} cannot compute its activations again: add --no-gradient-checkpointing"
            )
        self._can_chunk_loss = CausalModel(model).can_chunk_loss()
        self.num_tokens: int = model.get_input_embeddings().num_embeddings
        """The number of tokens for which the model has an embedding."""
        self.checksum = fingerprint(*(digest_of(parameter) for parameter in model.parameters()))
        """A hash of the pretrained weights, by which hosts compare their copies instead of sending them."""

    def describe(self) -> bytes:
        """Returns the content of a file that identifies the weights and the tokens, wherever a host keeps them."""
        tokens = fingerprint(json.dumps(self.tokenizer.get_vocab(), sort_keys=True).encode())
        facts: dict[str, object] = {"weights": self.checksum, "vocabulary": tokens}
        if self.settings.lora_alpha not in (None, _LORA_ALPHA_PER_RANK * (self.settings.lora_rank or 0)):
            facts["lora_alpha"] = self.settings.lora_alpha  # Saved adapters mean something else with another.
        return (json.dumps(facts, indent=2) + "\n").encode()

    def build(self, device: torch.device | None = None, dtype: torch.dtype = torch.float32) -> CausalModel:
        """Returns the model to train. Adapters are initialised from torch's global generator.

        Args:
            device, dtype: Where a model in 4 bits is quantised, and in which type it computes. Others are on the CPU.
        """
        options: dict[str, Any] = {}
        if self.settings.load_in_4bit:
            options["device_map"] = {"": device or "cpu"}
            options["quantization_config"] = BitsAndBytesConfig(
                load_in_4bit=True,
                bnb_4bit_quant_type="nf4",
                bnb_4bit_use_double_quant=True,
                bnb_4bit_compute_dtype=dtype,
            )
        model = self._load(**options)
        for module in model.modules():
            # At its first evaluation on such a CPU, bitsandbytes would switch for good to a kernel without gradients.
            if hasattr(module, "support_avx512bf16_for_cpu"):
                module.support_avx512bf16_for_cpu = False
        _skip_search_for_padding(model)
        self._add_stop_token(model)
        if self.settings.gradient_checkpointing:
            checkpoint_activations(model)
        if self.settings.lora_rank is not None:
            model = self._with_adapters(model, self.settings.lora_rank)
        built = CausalModel(model).train()
        # An adapter on the output layer is no longer one matrix.
        built.has_chunked_loss = (
            self._can_chunk_loss and type(model.get_output_embeddings()) is torch.nn.Linear
        )
        return built

    def _with_adapters(self, model: transformers.PreTrainedModel, rank: int) -> Any:
        from peft import LoraConfig, get_peft_model

        targets = [
            target for word in self.settings.lora_target_modules or () for target in word.split(",") if target
        ]
        layers = [
            name
            for name, module in model.named_modules()
            if getattr(getattr(module, "weight", 0), "ndim", 0) == 2
        ]
        # peft ignores a misspelt name if another one matches.
        for target in [] if targets == ["all-linear"] else targets:
            if not any(f".{name}".endswith(f".{target}") for name in layers):
                known = listed(dict.fromkeys(name.rpartition(".")[2] for name in layers), "or")
                raise ValueError(
                    f"--lora-target-modules has {target}, but the model has no such layer: use {known}"
                )
        is_tied = model.get_output_embeddings().weight is model.get_input_embeddings().weight
        config = LoraConfig(
            r=rank,
            lora_alpha=self.settings.lora_alpha or _LORA_ALPHA_PER_RANK * rank,
            target_modules="all-linear" if targets in ([], ["all-linear"]) else targets,
            lora_dropout=self.settings.lora_dropout,
            task_type="CAUSAL_LM",
        )
        with _without_layout_warning():
            adapted = get_peft_model(model, config)
        ends = model.get_input_embeddings(), model.get_output_embeddings()
        if is_tied and self.settings.merge_adapters and any(hasattr(layer, "base_layer") for layer in ends):
            raise ValueError(
                "the embedding and the output layer share their weights, so an adapter on one of them cannot be "
                "merged: add --no-merge-adapters, or leave it out of --lora-target-modules"
            )
        return adapted

    def _add_stop_token(self, model: transformers.PreTrainedModel) -> None:
        """Adds `stop_token` to the tokens at which the model stops generating.

        A base model knows only the end of a document, and not the token with which its template ends a turn.
        """
        config = getattr(model, "generation_config", None)
        if config is not None and self.stop_token is not None:
            known = config.eos_token_id if isinstance(config.eos_token_id, list) else [config.eos_token_id]
            if self.stop_token not in known:
                config.eos_token_id = [token for token in (*known, self.stop_token) if token is not None]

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
        try:
            with _quiet():
                if not self.has_adapters:
                    model.inner.save_pretrained(directory)
                elif self.settings.merge_adapters:
                    self._merged(model).save_pretrained(directory)
                else:
                    _save_adapters(model, directory)
                self.tokenizer.save_pretrained(directory)
        except SafetensorError as error:  # This is how it reports a full disk.
            raise OSError(errno.EIO, str(error)) from error

    def _merged(self, model: CausalModel) -> Any:
        """Merges the adapters into a new copy of the model, because the trained one may have rounded weights."""
        from peft import PeftModel

        whole = self._load()
        self._add_stop_token(whole)
        with tempfile.TemporaryDirectory() as adapters, _without_layout_warning():
            _save_adapters(model, Path(adapters))
            return PeftModel.from_pretrained(whole, adapters, torch_device="cpu").merge_and_unload()

    def _load(self, **options: Any) -> Any:
        with self._loading():
            model, report = AutoModelForCausalLM.from_pretrained(
                self._source, dtype="auto", trust_remote_code=False, output_loading_info=True, **options
            )
        if missing := sorted(report["missing_keys"]):
            raise ValueError(
                f"--model {self.name} lacks weights that a causal language model needs, such as {missing[0]}: choose a "
                "model for text generation"
            )
        return model

    @torch.no_grad()
    def _check_fits(self, model: transformers.PreTrainedModel) -> None:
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

    @torch.no_grad()
    def _check_packing(self, model: transformers.PreTrainedModel) -> None:
        """Refuses a model that lets packed chats see each other, as recurrent layers and some attentions do."""
        outputs = [
            CausalModel(model)(torch.tensor([[[first, first, 3, 4], [0, 1, 0, 1]]]))[0, 2:].float()
            for first in (1, 2)
        ]
        if not torch.allclose(outputs[0], outputs[1], rtol=1e-3, atol=1e-5):
            raise ValueError(
                f"--model {self.name} cannot keep the chats of a sequence apart: add --no-packing"
            )

    @contextmanager
    def _loading(self) -> Iterator[None]:
        try:
            with _quiet():
                yield
        except torch.OutOfMemoryError:
            raise
        except Exception as error:
            # The Hub's client, safetensors and the tokenizers each have their own errors.
            reason = " ".join(str(error).split())[:300] or type(error).__name__
            if not Path(self._source).is_dir():
                reason = f"it is not a folder in {Path.cwd()}, and the Hub says: {reason}"
            raise ValueError(
                f"--model {self.name} cannot be loaded ({reason}): give the name of a causal language model on the "
                "Hugging Face Hub, or a folder that save_pretrained has written"
            ) from error


def checkpoint_activations(model: transformers.PreTrainedModel) -> None:
    """Makes each layer compute its activations again. Later releases of Transformers have renamed the method."""
    enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable
    enable({"use_reentrant": False})


def _tokenizer_of(name: str) -> Any:
    try:
        with _quiet():
            return AutoTokenizer.from_pretrained(name, trust_remote_code=False)
    except Exception as error:  # See `Pretrained._loading`.
        reason = " ".join(str(error).split())[:200]
        raise ValueError(
            f"--chat-template {name} is neither a file nor a model ({reason}): give a Jinja file, or a model's name"
        ) from error


def _unless_too_old(is_torchao_available: Callable[[], bool]) -> bool:
    """Returns whether torchao is available, and False instead of an error if it is too old.

    Beside an old torchao, such as Colab's, peft 0.19 and 0.20 refuse even the models that do not use it.
    """
    try:
        return is_torchao_available()
    except ImportError:
        return False


def _save_adapters(model: CausalModel, directory: Path) -> None:
    # peft would otherwise ask the Hub whether the vocabulary has changed.
    model.inner.save_pretrained(directory, save_embedding_layers=False)


@contextmanager
def _without_layout_warning() -> Iterator[None]:
    with warnings.catch_warnings():
        # peft adapts this option to GPT-2's layers itself.
        warnings.filterwarnings("ignore", "fan_in_fan_out")
        yield


def _skip_search_for_padding(model: transformers.PreTrainedModel) -> None:
    """Keeps a model from waiting for the GPU in every forward pass, only to find that its mask is all ones."""
    config = model.config.get_text_config()
    _unpadded_configs[id(config)] = config
    # An attention under a new name would not do, because some models compute differently unless it is "sdpa".
    AttentionMaskInterface.register("sdpa", _sdpa_mask)


def _sdpa_mask(*arguments: Any, **keywords: Any) -> Any:
    if not torch.compiler.is_compiling() and id(keywords.get("config")) in _unpadded_configs:
        keywords["attention_mask"] = None
    return sdpa_mask(*arguments, **keywords)


@contextmanager
def _quiet() -> Iterator[None]:
    """Hides the progress bars and reports that every rank would print. What matters in them is checked here."""
    log = transformers.utils.logging
    verbosity = log.get_verbosity()
    has_bars = log.is_progress_bar_enabled()
    log.set_verbosity_error()
    log.disable_progress_bar()
    try:
        yield
    finally:
        log.set_verbosity(verbosity)
        if has_bars:
            log.enable_progress_bar()
