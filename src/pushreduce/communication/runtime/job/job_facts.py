"""Compares the facts of a job under `pushreduce run`, and says what the user can do about a difference.

A fact is a short text, under the words that name its subject in a message.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from pushreduce.communication.runtime.job import fingerprints

Facts = Mapping[str, str]

PUSHREDUCE = "the code of pushreduce"
SCRIPT = "the script"
MODULE = "the module "
"""The name of one of the user's own modules follows. The fact is a digest of its text."""
MODULE_CODE = "the code in the module "
"""The same name follows. This fact and the next two are `fingerprints`, which leave out what describes a host."""
FILE = "the configuration file "
"""The name of a configuration file follows."""
OPTION = "the script's "
"""The name of one of its options follows."""
MODEL = "the model"
MODEL_SETTING = "the model's "
"""The name of an entry in its configuration follows, or that of a layer's attribute."""
MODEL_CODE = f"{MODEL_SETTING}code in "
"""The name of one of the user's own modules follows."""
PRECISION = f"{MODEL_SETTING}precision"
HYPERPARAMETER = f"{MODEL_SETTING}hparams."
"""The prefix of the facts that come from a model's `hparams`.

Lightning keeps a script's options under this name, so the hosts may be allowed to differ in them.
"""
TRAINING_SET = "the training set"
EVALUATION_SET = "the evaluation set"
TRL = "TRL, which needs the same major version everywhere,"
SEED = "the --seed of pushreduce run"
ALLOW = "--allow-differences"
"""The option that lets hosts differ in their modules, configuration files, options, `hparams` and checkpoints."""
ALLOW_VARIABLE = "PUSHREDUCE_ALLOW_DIFFERENCES"
"""The variable through which that option reaches every process of the job."""
OR_ALLOW = f"If the difference is meant, add {ALLOW} to the options of pushreduce run"

_FOR_DATA = "copy the same data and tokenizer to all hosts, and give any random split a seed"
_FOR_PRECISION = (
    "give all hosts one precision. If a GPU lacks bfloat16, as a T4 does, use float16 on all hosts"
)
_REMEDIES = {
    PUSHREDUCE: "install the same version of pushreduce on all hosts",
    TRL: "install one version of it on all hosts",
    MODEL: "copy the same pretrained weights to all hosts, and give the layers the same sizes and freeze the same ones",
    TRAINING_SET: _FOR_DATA,
    EVALUATION_SET: _FOR_DATA,
    PRECISION: _FOR_PRECISION,
    "fp16": _FOR_PRECISION,
    "precision": _FOR_PRECISION,
}


def are_differences_allowed() -> bool:
    """Returns whether the user has given `ALLOW` to this process's job."""
    return ALLOW_VARIABLE in os.environ


def differing_subjects(first: Facts, second: Facts) -> list[str]:
    """Returns the subjects that differ, apart from fingerprints and `hparams`.

    A script and its modules come first, because they may cause the rest. A module or a setting of the model counts only
    if both sides have it, since that depends on their libraries.
    """
    subjects = [
        subject
        for subject in {**first, **second}
        if first.get(subject) != second.get(subject)
        and not subject.startswith((HYPERPARAMETER, MODULE_CODE, FILE, OPTION))
        and ((subject in first and subject in second) or not subject.startswith((MODULE, MODEL_SETTING)))
    ]
    # The digest of the whole model says less than any setting.
    return sorted(
        subjects, key=lambda subject: (subject != PUSHREDUCE, not _is_code(subject), subject == MODEL)
    )


def difference(first: Facts, second: Facts, labels: Sequence[str]) -> str:
    """Returns a line with the first difference between two hosts and its remedy, or "" if they can train together."""
    binding = [
        subject for subject in differing_subjects(first, second) if _is_binding(subject, first, second)
    ]
    if binding:
        subject = binding[0]
        if _is_code(subject):
            return (
                f"{subject} differs between {labels[0]} and {labels[1]}: copy one version of its file to all hosts, "
                "and pass anything that must differ, such as a path, as an option"
            )
        values = [facts.get(subject, "unknown") for facts in (first, second)]
        return f"{subject} is {values[0]} on {labels[0]} but {values[1]} on {labels[1]}: {_remedy(subject)}"
    if first.get(ALLOW) == str(True):
        return ""
    for subject in {**first, **second}:
        if _differs_beyond_host(subject, first, second):
            is_file = subject.startswith((MODULE_CODE, FILE))
            remedy = "copy one version to all hosts" if is_file else "give it the same value on all hosts"
            return f"{subject} differs between {labels[0]} and {labels[1]}: {remedy}. {OR_ALLOW}"
    return ""


def _is_binding(subject: str, first: Facts, second: Facts) -> bool:
    """Returns whether a difference in this subject keeps two hosts from training together, even with `ALLOW`."""
    if subject.startswith(MODEL_CODE):
        # Ranks may take different layers from equal files, such as their own experts.
        module = MODULE + subject.removeprefix(MODEL_CODE)
        return module not in first or first[module] != second.get(module)
    return not subject.startswith(MODULE)


def _differs_beyond_host(subject: str, first: Facts, second: Facts) -> bool:
    """Returns whether a fingerprint or a hyperparameter differs in more than what describes the hosts."""
    if subject.startswith(OPTION):  # One host may give a path for which the other has a default.
        absent = fingerprints.of_values([])
        return not fingerprints.match(first.get(subject, absent), second.get(subject, absent))
    if subject not in first or subject not in second:
        return False
    if subject.startswith(MODULE_CODE):
        # Two versions of Python may give one text different fingerprints.
        text = MODULE + subject.removeprefix(MODULE_CODE)
        return first[text] != second[text] and not fingerprints.match(first[subject], second[subject])
    if subject.startswith(FILE):
        return not fingerprints.match(first[subject], second[subject])
    return (
        subject.startswith(HYPERPARAMETER)
        and first[subject] != second[subject]
        and not all(fingerprints.describes_host(subject, facts[subject]) for facts in (first, second))
    )


def _is_code(subject: str) -> bool:
    return subject == SCRIPT or subject.startswith((MODULE, MODEL_CODE))


def _remedy(subject: str) -> str:
    if subject in _REMEDIES:
        return _REMEDIES[subject]
    if subject.startswith("--") or subject == SEED:
        return "give this option the same value on all hosts"
    remedy = "set it to one value on all hosts, whether it comes from an option, a file, a variable or the hardware"
    if subject.startswith(MODEL_SETTING):
        return f"{remedy}. An attribute that does not affect training may differ if its name starts with an underscore"
    return remedy
