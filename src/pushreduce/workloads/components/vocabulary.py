"""Vocabularies of pieces of words (byte-pair encoding; Sennrich et al. 2016), by SentencePiece.

Owns the file, the numbers of the special tokens, and what is wrong with either in one line. In which directory it lies
and what it is trained on is the workload's.
"""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from io import BytesIO
from pathlib import Path

import numpy as np
import sentencepiece

from pushreduce.settings.atomic_file import write_atomically

VOCABULARY = "vocabulary.model"
"""The file's name, beside the tokens or the weights that mean nothing without it."""
PADDING, UNKNOWN, BEGIN, END = range(4)
_LONGEST_LINE = 2**16 - 1
"""Bytes. SentencePiece leaves longer lines out, by default those over 4192: of some texts, where a line is a document,
all."""


class Vocabulary:
    """The pieces in the file at `path`.

    Raises:
        ValueError: there is no such file, or it is none of `train_vocabulary`'s.
    """

    def __init__(self, path: Path) -> None:
        try:
            self.content = path.read_bytes()
            self._pieces = sentencepiece.SentencePieceProcessor(model_proto=self.content)
        except OSError as error:
            raise ValueError(
                f"no vocabulary at {path} ({error.strerror}): make it, or correct the path"
            ) from error
        except (
            RuntimeError,
            UnicodeDecodeError,
        ) as error:  # the latter, where its words for it are damaged, too
            raise ValueError(f"{path} is no vocabulary: make it anew") from error
        own = (self._pieces.pad_id(), self._pieces.unk_id(), self._pieces.bos_id(), self._pieces.eos_id())
        if own != (PADDING, UNKNOWN, BEGIN, END):
            raise ValueError(f"{path} numbers its special tokens otherwise: make it anew by this program")
        self.path = path
        self.size: int = self._pieces.get_piece_size()
        self.token_type = np.min_scalar_type(self.size - 1)
        """The smallest that its tokens fit into, unsigned."""
        self.digest = hashlib.sha256(self.content).hexdigest()[:16]
        """By which vocabularies are told apart."""

    def encode(self, lines: Sequence[str]) -> list[np.ndarray]:
        """The tokens of every line, int32, without special ones."""
        return [np.array(tokens, dtype=np.int32) for tokens in self._pieces.encode(list(lines))]

    def decode(self, sentences: Iterable[Iterable[int]]) -> list[str]:
        """The text of tokens; special ones leave none."""
        decoded: list[str] = self._pieces.decode([[int(token) for token in each] for each in sentences])
        return decoded


def train_vocabulary(lines: Iterable[str], path: Path, *, size: int, normalise: bool = True) -> None:
    """Writes a vocabulary of `size` pieces of `lines` to `path`. What no piece covers is spelled in bytes.

    Args:
        size: special tokens and the 256 bytes included.
        normalise: by Unicode's NFKC, and runs of blanks to one; else text comes back as it was.

    Raises:
        ValueError: the text has too little for so many pieces.
    """
    model = BytesIO()
    train = partial(
        sentencepiece.SentencePieceTrainer.train,
        sentence_iterator=iter(lines),
        model_writer=model,
        model_type="bpe",
        vocab_size=size,
        character_coverage=0.9995,
        max_sentence_length=_LONGEST_LINE,
        byte_fallback=True,
        normalization_rule_name="nmt_nfkc" if normalise else "identity",
        remove_extra_whitespaces=normalise,
        add_dummy_prefix=normalise,
        allow_whitespace_only_pieces=not normalise,  # indentation
        pad_id=PADDING,
        unk_id=UNKNOWN,
        bos_id=BEGIN,
        eos_id=END,
        minloglevel=2,
    )
    try:
        _call_interruptibly(train)
    except RuntimeError as error:
        reason = " ".join(str(error).split())[-160:]
        raise ValueError(f"no vocabulary of {size} pieces can be made of this text ({reason})") from error
    write_atomically(path, model.getvalue())


def _call_interruptibly(function: Callable[[], object]) -> None:
    """Calls what computes outside Python for minutes, during which no signal would be heard in the main thread."""
    outcome: Future[object] = Future()

    def call() -> None:
        try:
            function()
        except BaseException as error:  # raised again by who waits
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    threading.Thread(target=call, daemon=True).start()
    outcome.result()
