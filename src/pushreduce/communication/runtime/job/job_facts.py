"""The names of the facts of a job under `pushreduce run`, and the rules by which hosts compare them."""

from __future__ import annotations

import os
from collections.abc import Sequence

from pushreduce.communication.runtime.comparison import Facts, Rule, find_differences, is_unequal_on_both
from pushreduce.communication.runtime.job import fingerprints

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


def are_differences_allowed() -> bool:
    """Returns whether the user has given `ALLOW` to this process's job."""
    return ALLOW_VARIABLE in os.environ


def difference(table: Sequence[Facts], hosts: Sequence[str]) -> str:
    """Returns a line with the first difference and its remedy, or "" if the hosts can train together.

    See `find_differences` for the arguments.
    """
    is_allowed = all(facts.get(ALLOW) == str(True) for facts in table)
    for found in find_differences(table, hosts, _RULES):
        if not (is_allowed and found.rule.order == _ALLOWABLE):
            return found.text
    return ""


def _never_differs(name: str, first: Facts, second: Facts) -> bool:
    return False


def _model_code_differs(name: str, first: Facts, second: Facts) -> bool:
    # Ranks may take different layers from equal files, such as their own experts.
    module = MODULE + name.removeprefix(MODEL_CODE)
    has_equal_files = module in first and first[module] == second.get(module)
    return is_unequal_on_both(name, first, second) and not has_equal_files


def _module_code_differs(name: str, first: Facts, second: Facts) -> bool:
    # Two versions of Python may give one text different fingerprints.
    module = MODULE + name.removeprefix(MODULE_CODE)
    return is_unequal_on_both(module, first, second) and _fingerprint_differs(name, first, second)


def _fingerprint_differs(name: str, first: Facts, second: Facts) -> bool:
    return is_unequal_on_both(name, first, second) and not fingerprints.match(first[name], second[name])


def _option_differs(name: str, first: Facts, second: Facts) -> bool:
    # One host may give a path for which the other has a default.
    absent = fingerprints.of_values([])
    return not fingerprints.match(first.get(name, absent), second.get(name, absent))


def _hyperparameter_differs(name: str, first: Facts, second: Facts) -> bool:
    return is_unequal_on_both(name, first, second) and not all(
        fingerprints.describes_host(name, facts[name]) for facts in (first, second)
    )


_FOR_CODE = (
    "copy one version of its file to all hosts, and pass anything that must differ, such as a path, "
    "as an option"
)
_FOR_DATA = "copy the same data and tokenizer to all hosts, and give any random split a seed"
_FOR_FILE = f"copy one version to all hosts. {OR_ALLOW}"
_FOR_MODEL = (
    "copy the same pretrained weights to all hosts, and give the layers the same sizes and freeze the "
    "same ones"
)
_FOR_OPTION = f"give it the same value on all hosts. {OR_ALLOW}"
_FOR_OWN_OPTION = "give this option the same value on all hosts"
_FOR_PRECISION = (
    "give all hosts one precision. If a GPU lacks bfloat16, as a T4 does, use float16 on all hosts"
)
_FOR_VALUE = (
    "set it to one value on all hosts, whether it comes from an option, a file, a variable or the hardware"
)
_FOR_SETTING = (
    f"{_FOR_VALUE}. An attribute that does not affect training may differ if its name starts with "
    "an underscore"
)
_ALLOWABLE = 2
"""The order of the differences that `ALLOW` lets pass, which are reported last."""

_RULES = (
    Rule(PUSHREDUCE, "install the same version of pushreduce on all hosts", order=-2),
    Rule(SCRIPT, _FOR_CODE, shows_values=False, order=-1),
    Rule(f"{MODEL_CODE}*", _FOR_CODE, _model_code_differs, shows_values=False, order=-1),
    # A module's text may hold a host's paths. It only helps to judge the facts about its code.
    Rule(f"{MODULE}*", _FOR_FILE, _never_differs),
    Rule(f"{MODULE_CODE}*", _FOR_FILE, _module_code_differs, shows_values=False, order=_ALLOWABLE),
    Rule(f"{FILE}*", _FOR_FILE, _fingerprint_differs, shows_values=False, order=_ALLOWABLE),
    Rule(f"{OPTION}*", _FOR_OPTION, _option_differs, shows_values=False, order=_ALLOWABLE),
    Rule(f"{HYPERPARAMETER}*", _FOR_OPTION, _hyperparameter_differs, shows_values=False, order=_ALLOWABLE),
    Rule(PRECISION, _FOR_PRECISION, is_unequal_on_both),
    # Which settings a model has depends on a host's libraries.
    Rule(f"{MODEL_SETTING}*", _FOR_SETTING, is_unequal_on_both),
    # The digest of the whole model says less than any setting.
    Rule(MODEL, _FOR_MODEL, order=1),
    Rule(TRAINING_SET, _FOR_DATA),
    Rule(EVALUATION_SET, _FOR_DATA),
    Rule(TRL, "install one version of it on all hosts"),
    Rule("fp16", _FOR_PRECISION),
    Rule("precision", _FOR_PRECISION),
    Rule(SEED, _FOR_OWN_OPTION),
    Rule("--*", _FOR_OWN_OPTION),
    Rule("*", _FOR_VALUE),
)
