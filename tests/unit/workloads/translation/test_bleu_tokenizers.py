"""BLEU for languages that do not put spaces between words."""

import io
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import sacrebleu
from counting_aloud import write_corpus

from pushreduce.cli import translate
from pushreduce.research.training.evaluate import score
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.translation.bleu import choose_tokenizer
from pushreduce.workloads.translation.corpus import open_corpus
from pushreduce.workloads.translation.settings import TranslationSettings
from pushreduce.workloads.translation.workload import Translation, partition_corpus

SAID, RIGHT = "今天天气很好我们去公园跑步", "今天天气很好我们去公园散步"
EXPECTED = sacrebleu.BLEU(trg_lang="zh").corpus_score([SAID], [[RIGHT]]).score


@pytest.mark.parametrize(
    ("language", "text", "tokenizer"),
    [
        ("de", "Peking heißt 北京.", "13a"),
        ("zh_TW", "", "zh"),
        ("ZH-cn", "", "zh"),
        ("jpn_Jpan", "", "char"),
        ("tgt", RIGHT, "zh"),
        ("tgt", "今日は天気がいい", "char"),
        ("tgt", "วันนี้อากาศดี", "char"),
        ("tgt", "", "13a"),
    ],
)
def test_the_language_or_else_the_script_decides(language, text, tokenizer):
    assert choose_tokenizer(language, [text]) == tokenizer


def test_training_scores_chinese_as_sacrebleu_does(tmp_path, monkeypatch):
    corpus = open_corpus(
        write_corpus(tmp_path), source_language="en", target_language="de", validation_set="validation"
    )
    corpus = replace(corpus, references=[RIGHT] * len(corpus.references))
    monkeypatch.setattr(Translation, "_translate", lambda self, model, source: [SAID] * len(source))
    data = DataSettings(dataset="translation", model="transformer-tiny")
    workload = partition_corpus(corpus, data, TranslationSettings(target_language="zh"), seed=0, size=1)(0)
    sums = score(workload.build_model().eval(), workload)[0]
    assert workload.measure(sums)["bleu"] == pytest.approx(EXPECTED)
    assert "tok:zh" in workload.metrics[0].definition


def test_translate_scores_chinese_as_sacrebleu_does(tmp_path, monkeypatch, capsys):
    (tmp_path / "right").write_bytes(RIGHT.encode())
    translator = SimpleNamespace(target_language="zh", translate=lambda _: [SAID])
    monkeypatch.setattr("pushreduce.research.training.translator.Translator", lambda *_: translator)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(b"text\n"))))
    monkeypatch.setattr(sys, "argv", ["translate", "run", "--reference", str(tmp_path / "right")])
    translate.main()
    said = capsys.readouterr().err
    assert f"BLEU {EXPECTED:.2f}," in said
    assert "tok:zh" in said
