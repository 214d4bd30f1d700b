"""Guesses which files hold credentials, from their names, from their content and from what git ignores.

detect-secrets finds the providers' tokens and the assignments. Only its `analyze_string` is called, which matches
patterns and, unlike its scans, never asks a provider whether a secret is valid.
"""

from __future__ import annotations

import os
import re
import shutil
import string
import subprocess
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from pathspec import GitIgnoreSpec

from pushreduce.cluster.directory.ignore_file import NAMES_OF_SECRETS, IgnoreFile
from pushreduce.settings.text_file import encoding_of

if TYPE_CHECKING:
    from detect_secrets.plugins.base import BasePlugin

_WELL_KNOWN = GitIgnoreSpec.from_lines(
    "service?account*.json client_secret*.json kaggle.json rclone.conf stored_tokens .s3cfg .boto .npmrc .pgpass "
    ".dockercfg .databrickscfg .modal.toml .comet.config .passwd-s3fs **/.docker/config.json "
    "credentials.json _netrc .*_history".split()
)
_BEHIND_LINKS = _WELL_KNOWN + GitIgnoreSpec.from_lines(NAMES_OF_SECRETS.split())
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\[rn])+[A-Za-z0-9+/]")
_MAX_BYTES = 1 << 14
"""The size above which a file is taken for data, unless it is a script or a notebook."""

_WORD = r"(?<![a-z])(token|secrets?|credentials?|passwords?|(api|access|wandb).?keys?)(?![a-z])"
_NAME_WITH_WORD = re.compile(_WORD)
_TELLING_NAME = re.compile(rf"{_WORD}(\.local)?(\.\w+)?$|\.(env|key)$|^auth\.json$")
"""A word counts only at the end of a name, which spares `token_classification.yaml`."""
_OF_CODE = (".py", ".ipynb")
_OF_SCRIPTS = (*_OF_CODE, ".sh")
_OF_ARRAYS = (".npy", ".npz", ".pt", ".pth", ".safetensors")

_AS_RUNS = bytes.maketrans(f"{string.ascii_letters}{string.digits}_-".encode(), b"x" * 64)
_SHORTEST_TOKEN = b"x" * 20
_TOKEN_OF_MODELS = re.compile(r"\b(hf_[A-Za-z]{34}|sk-[\w-]{40,})\b")
"""The tokens of Hugging Face and of several model providers, which detect-secrets does not know."""

_END_OF_NAME = r"""(?:key|token(?!s|i[sz])|secret|pass|pwd)\w{0,30}[]'"]{0,2}[ \t]*[:=]"""
_ANY_ASSIGNMENT = re.compile(_END_OF_NAME)
_VALUE = r""""[^"\n]*"|'[^'\n]*'|(?<==)[^\s,;]+|[^\s,;]+(?=[ \t]*[\r\n,;#]|\Z)"""
"""A quoted text, a shell's word, or a word that no other follows, as one would in a sentence."""
_ASSIGNMENT = re.compile(
    rf"(?<![\w.(-])([\w.(-]{{0,60}}{_END_OF_NAME})[ \t]*(?:str *= *)?({_VALUE})", re.IGNORECASE
)
"""A candidate for detect-secrets, which is slow on long lines and reports only the first assignment in each."""
_FURTHER_KEY = re.compile(r"_KEY\b|(?i:(wandb|access).?key)|login\(key")
_ABOUT_A_SECRET = re.compile(r"[_-](file|path|dir|name|id|type|url|env|hash)\W+$", re.IGNORECASE)
_RANDOM = re.compile(
    r"(?=[a-z]{0,31}\d)(?=\d{0,31}[a-z])[a-z\d]{12}|[a-z]{32}|[\da-f]{8}-[\da-f]{4}-", re.IGNORECASE
)
_NO_PASSWORD = re.compile(
    r"none|null|true|false|.{0,3}|\D*(pass|token|key|secret)\D*|[\w.]+[([].*|[{<].*[>}]", re.IGNORECASE
)
"""What stands in for a password: a constant, a word such as `your_password`, a call or a template."""


class LikelyCredentials:
    """The files of the working directory that may hold credentials. It asks git at most once about a repository."""

    def __init__(self, ignore_file: IgnoreFile) -> None:
        self._ignore_file = ignore_file
        self._shown_by_git = cache(_shown_by_git)

    def includes(self, name: str) -> bool:
        """Returns whether a file is suspect, and no line with ! names it. It raises OSError if it cannot be read."""
        return (is_well_known(name) or self._is_likely(name)) and not self._ignore_file.is_wanted(name)

    def _is_likely(self, name: str) -> bool:
        content = _content_of(name)
        if content is None:
            return False
        last_name = os.path.basename(name).lower()
        if _TELLING_NAME.search(last_name) and not last_name.endswith((*_OF_SCRIPTS, *_OF_ARRAYS)):
            return True
        if _has_private_key(content):
            return True
        # PowerShell's `>` writes UTF-16.
        text = content.decode(encoding_of(content), errors="replace")
        if "\0" in text:
            return False
        if _has_token(text):
            return True
        has_word = _NAME_WITH_WORD.search(last_name) is not None
        if has_word and len(text.split()) == 1 and _RANDOM.match(text):
            return True
        if not _assigns_secret(text, is_code=last_name.endswith(_OF_CODE)):
            return False
        return has_word or not self._is_shared(Path(name), Path())

    def _is_shared(self, path: Path, top: Path) -> bool:
        """Returns whether git tracks a file or would add it. Without git or a repository, no file counts as shared."""
        shown = self._shown_by_git(top)
        if path in shown:
            return True
        # git shows a submodule, a nested repository or a link as one entry, and only a call in there tells more.
        inner = next((folder for folder in path.parents[:-1] if folder in shown), None)
        return inner is not None and self._is_shared(path.relative_to(inner), top / inner)


def holds_private_key(name: str) -> bool:
    return _has_private_key(_content_of(name) or b"")


def _has_private_key(content: bytes) -> bool:
    # A key is in ASCII, so without the NUL bytes it looks the same in UTF-16 and inside a binary file.
    return _PRIVATE_KEY.search(content.replace(b"\0", b"")) is not None


def is_well_known(name: str) -> bool:
    """Returns whether a file has a well-known name of credentials, or whether a link leads from it to one."""
    target = os.path.relpath(os.path.realpath(name))
    return _WELL_KNOWN.match_file(name) or (target != name and _BEHIND_LINKS.match_file(target))


def _content_of(name: str) -> bytes | None:
    """Returns the content of a regular file that is a script or is small, and None for anything else."""
    try:
        if not (os.path.isfile(name) and (name.endswith(_OF_SCRIPTS) or os.path.getsize(name) <= _MAX_BYTES)):
            return None
        return Path(name).read_bytes()
    except FileNotFoundError:  # A running script may delete its file at any time.
        return None


def _shown_by_git(folder: Path) -> set[Path]:
    """Returns the entries below a folder that git does not ignore. Outside a repository, git fails and shows none."""
    if shutil.which("git") is None:
        return set()
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    output = subprocess.run(command, cwd=folder, stdin=subprocess.DEVNULL, capture_output=True).stdout
    return {Path(os.fsdecode(name)) for name in output.split(b"\0") if name}


def _has_token(text: str) -> bool:
    """Returns whether a text has a token in the form of a known provider."""
    # Most data has no long word, and this test takes a fraction of the patterns' time.
    if _SHORTEST_TOKEN not in text.encode().translate(_AS_RUNS):
        return False
    if _TOKEN_OF_MODELS.search(text):
        return True
    return any(any(detector.analyze_string(text)) for detector in _token_detectors())


@cache
def _token_detectors() -> list[BasePlugin]:
    # The import is slow.
    from detect_secrets.plugins import aws, github_token, sendgrid, slack, stripe

    # The other detectors also match the hashes and IDs in ordinary data.
    return [
        aws.AWSKeyDetector(),
        github_token.GitHubTokenDetector(),
        sendgrid.SendGridDetector(),
        slack.SlackDetector(),
        stripe.StripeDetector(),
    ]


def _assigns_secret(text: str, *, is_code: bool) -> bool:
    """Returns whether a text gives a key, token or password a literal value, or has a URL with a password."""
    if "@" in text and "://" in text:
        from detect_secrets.plugins.basic_auth import BasicAuthDetector

        if not all(map(_NO_PASSWORD.fullmatch, BasicAuthDetector().analyze_string(text))):
            return True
    text = text.replace('\\"', '"')  # A notebook escapes the quotes of its code.
    if not _ANY_ASSIGNMENT.search(text.lower()):
        return False
    return any(_is_secret(target, value, is_code=is_code) for target, value in _ASSIGNMENT.findall(text))


def _is_secret(target: str, value: str, *, is_code: bool) -> bool:
    """Returns whether an assignment gives away a secret. `target` includes the sign, as in `"api_key":`."""
    if _ABOUT_A_SECRET.search(target):
        return False
    # People choose passwords. Any other secret looks random, unlike the tokens of a language model.
    if re.search(r"passw|(db|database)_?pass", target, re.IGNORECASE):
        is_plausible = not _NO_PASSWORD.fullmatch(value.strip("\"'"))
    else:
        is_plausible = _RANDOM.search(value) is not None
    if not is_plausible:
        return False
    from detect_secrets.plugins import keyword

    # In code, a value without quotes is a variable.
    forms = None if is_code else keyword.CONFIG_DENYLIST_REGEX_TO_GROUP
    assignment = f"{_FURTHER_KEY.sub('api_key', target[:-1].rstrip())}={value}"
    return any(keyword.KeywordDetector().analyze_string(assignment, forms))
