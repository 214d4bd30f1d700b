"""Guesses which files hold credentials, from their names and from their content.

Kingfisher's rules know the providers' tokens. They have none for a plain `api_key = ...`, so detect-secrets judges
such names. Both only match patterns here, and never ask a provider whether a secret is valid.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from functools import cache, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from pathspec import GitIgnoreSpec

from pushreduce.run.directory.ignore_file import NAMES_OF_SECRETS, IgnoreFile

if TYPE_CHECKING:
    from kingfisher_sdk import Scanner


def _names(patterns: str) -> GitIgnoreSpec:
    return GitIgnoreSpec.from_lines(patterns.split())


_WELL_KNOWN = _names(
    "service?account*.json client_secret*.json kaggle.json rclone.conf stored_tokens .s3cfg .boto .npmrc .pgpass "
    ".dockercfg .databrickscfg .modal.toml .comet.config .passwd-s3fs **/.docker/config.json "
    "credentials.json _netrc .*_history"
)
_BEHIND_LINKS = _WELL_KNOWN + _names(NAMES_OF_SECRETS)
_LIKELY = _names(
    "*.env auth.json secrets.json secrets.toml secrets.y*ml hf_token hf_token.txt *_API_KEY *api_key.txt "
    "password.txt *accessKeys.csv *credentials.csv rootkey.csv nohup.out screenlog.* .*history *sh_history "
    "ConsoleHost_history.txt"
)
_CODE = _names("*.py *.ipynb")
_SETTINGS = _names(
    "*.sh *.bash *.zsh *.sbatch *.slurm *.pbs *.ps1 *.bat *.cmd Makefile Dockerfile *.y*ml *.toml *.ini *.cfg *.conf "
    "*config*.json *settings*.json"
)
_OF_ANY_SIZE = (
    _CODE + _SETTINGS + _names("*.log *.log.* *.out *.err *.[oe][0-9]* *log*.txt out*.txt **/*logs/**/*.txt")
)
_MAX_BYTES = 1 << 14
"""The size above which any other file is taken for data."""
_CHARACTERS_AT_ONCE = 1 << 24
_LONG_WORD = re.compile(r"[\w/+-]{16,}", re.ASCII)
_RANDOM = re.compile(r"(?<![a-z\d])(?=[a-z]*+\d)(?=\d*+[a-z])[a-z\d]{12}", re.IGNORECASE)
_CHARACTERS_OF_CONTEXT = 80
_PASSWORD = re.compile(r"(?<!use_)passw(or)?d\W*[:=]", re.IGNORECASE)
_SHORTEST_PASSWORD = 6


class LikelyCredentials:
    """The files of the working directory that may hold credentials."""

    def __init__(self, ignore_file: IgnoreFile) -> None:
        self._ignore_file = ignore_file

    def includes(self, name: str) -> bool:
        """Returns whether a file is suspect, and no line with ! names it. It raises OSError if it cannot be read."""
        if self._ignore_file.is_wanted(name):
            return False
        if is_well_known(name) or _LIKELY.match_file(name):
            return True
        return any(_has_key(name, text) or _has_password(name, text) for text in _texts_of(name))


def is_well_known(name: str) -> bool:
    """Returns whether a file has a well-known name of credentials, or whether a link leads from it to one."""
    target = os.path.relpath(os.path.realpath(name))
    return _WELL_KNOWN.match_file(name) or (target != name and _BEHIND_LINKS.match_file(target))


def holds_private_key(name: str) -> bool:
    return any("betterleaks.private-key" in _matching_rules(text) for text in _texts_of(name))


def _texts_of(name: str) -> Iterator[str]:
    """Yields the content of a regular file in pieces of whole lines, unless it is data."""
    if not os.path.isfile(name):
        return
    with open(name, encoding="latin-1") as file:
        is_script = file.buffer.peek(2).startswith(b"#!")  # type: ignore[attr-defined]
        if os.path.getsize(name) > _MAX_BYTES and not (is_script or _OF_ANY_SIZE.match_file(name)):
            return
        while lines := file.readlines(_CHARACTERS_AT_ONCE):
            # A secret is in ASCII, so without NULs it looks the same in the UTF-16 that PowerShell writes.
            yield "".join(lines).replace("\0", "")


def _has_key(name: str, text: str) -> bool:
    """Returns whether a text has a provider's token, or a random word after the name of a secret.

    The rules for keys without a prefix expect an assignment. So that they also find one in `wandb login KEY`, in a call
    or alone in a file, each random word is given to them as the value of the words before it.
    """
    lines = set(_LONG_WORD.findall(text))  # Some rules allow no punctuation after a token.
    for word in filter(lambda word: _RANDOM.search(word[0]), _LONG_WORD.finditer(text)):
        before = text[max(word.start() - _CHARACTERS_OF_CONTEXT, 0) : word.start()] or Path(name).stem
        statement = re.split(r"(?<![\\(])\n", before)[-1]
        names = [each for each in re.findall(r"\w+", statement) if each != "str"][-3:]
        is_path = "/" in word[0] and text.startswith(".", word.end())
        # A class's name may have a digit or two, as in `Wav2Vec2PreTrainedModel`.
        is_identifier = (
            word[0].isidentifier() and len(re.findall(r"\d+", word[0])) <= 2 and _CODE.match_file(name)
        )
        if names and not (is_path or is_identifier) and _is_name_of_secret(names[-1]):
            return True
        lines.add(f"{' '.join(names)}={word[0]}")
    return bool(_matching_rules("\n".join([text, *lines])))


@lru_cache
def _is_name_of_secret(name: str) -> bool:
    from detect_secrets.plugins.keyword import KeywordDetector  # The import is slow.

    if name == "login" or name.endswith("KEY"):
        return True
    name = name.lower().replace("tokeniz", "").replace("tokens", "")  # Those belong to language models.
    return any(KeywordDetector().analyze_string(f'{name} = "value"'))


def _has_password(name: str, text: str) -> bool:
    """Returns whether code or settings assign a password. People choose those, so they need not look random."""
    is_code = _CODE.match_file(name)
    if not (is_code or _SETTINGS.match_file(name)) or "passw" not in text.lower():
        return False
    from detect_secrets.filters import heuristic
    from detect_secrets.plugins import keyword

    # In code, a value without quotes is a variable. A notebook escapes the quotes of its code.
    forms = None if is_code else keyword.CONFIG_DENYLIST_REGEX_TO_GROUP
    parts = (part for part in re.split(r"[\n,#]", text.replace('\\"', '"')) if _PASSWORD.search(part))
    values = (
        each.strip() for part in parts for each in keyword.KeywordDetector().analyze_string(part, forms)
    )
    literals = (each for each in values if len(each) >= _SHORTEST_PASSWORD and "pass" not in each.lower())
    is_template, is_variable = heuristic.is_templated_secret, heuristic.is_prefixed_with_dollar_sign
    return any(not (is_template(each) or is_variable(each)) for each in literals)


def _matching_rules(text: str) -> set[str]:
    return {each.rule_id for each in _scanner().scan(text) if each.visible and each.confidence != "low"}


@cache
def _scanner() -> Scanner:
    """Returns Kingfisher's scanner. Its first use on a machine compiles the rules, which takes a few seconds."""
    from kingfisher_sdk import Scanner

    return Scanner()
