"""Tells the user what is about to leave this machine and what stays, and asks before credentials leave."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from rich.filesize import decimal

from pushreduce.run.directory.entries import folders_of
from pushreduce.run.directory.ignore_file import IGNORE_FILE, escaped
from pushreduce.run.ssh.copying import Upload, largest_entries
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.ledger import Ledger
from pushreduce.run.ssh.selection import Listing
from pushreduce.settings.error_text import listed, listed_up_to

_NUM_NAMED = 30


def announce(uploads: Sequence[Upload], listing: Listing, ledger: Ledger, display: Display) -> None:
    """Says what a host gets that has no copy yet, and names the entries that are left out for the first time."""
    if first_copy := next((upload.sizes for upload in uploads if upload.is_first and upload.sizes), None):
        total = decimal(sum(first_copy.values()))
        display.say(f"the hosts get {total} from the working directory: {largest_entries(first_copy)}")
    private_keys = sorted({name for upload in uploads for name in upload.private_keys})
    for name in private_keys:
        display.say(f"{name} is not copied, because it holds a private key. {IGNORE_FILE} can change that")
    # An ignored folder may hold a stopped job's results, which do travel.
    copied_folders = {f"{folder}/" for folder in folders_of(*listing.files)}
    unnamed = set(listing.omitted) - ledger.named_omissions - copied_folders
    if omitted := [name for name in listing.omitted if name in unnamed]:
        display.say(
            f"the hosts do not get {listed_up_to(_NUM_NAMED, omitted)}. {IGNORE_FILE} can change that"
        )
        ledger.named_omissions.update(omitted)


def settle_credentials(uploads: Sequence[Upload], ledger: Ledger, display: Display) -> None:
    """Names the credentials that would leave, and notes the user's answer.

    Without a terminal they stay here. That is not noted as an answer, so a later start on a terminal still asks.
    """
    names = sorted({name for upload in uploads for name in upload.credentials})
    answers = ledger.may_copy_credentials
    if allowed := [name for name in names if answers.get(name)]:
        display.say(f"the hosts get {listed(allowed, 'and')}, as you have answered before")
    if unsettled := [name for name in names if name not in answers]:
        subject = listed(unsettled, "and")
        if _can_ask():
            question = f"{subject} may hold credentials, which a host's owner can read. Copy anyway? [y/N]"
            answers.update(dict.fromkeys(unsettled, _ask(question, display)))
            ledger.save()
        else:
            display.say(
                f"warning: the hosts do not get {subject}, which may hold credentials. {_remedy(unsettled[0])}"
            )
    if refused := [name for name in names if answers.get(name) is False]:
        display.say(
            f"the hosts do not get {listed(refused, 'and')}, as you have answered. {_remedy(refused[0])}"
        )


def _remedy(name: str) -> str:
    return f"A line such as !{escaped(name)} in {IGNORE_FILE} changes that"


def _ask(question: str, display: Display) -> bool:
    while True:
        display.say(question)
        answer = sys.stdin.readline().strip().lower()
        if answer in ("y", "yes", "n", "no", ""):
            return answer.startswith("y")


def _can_ask() -> bool:
    """Returns whether a user sees a question and can answer it. A job in the background would stop on reading."""
    try:
        return os.isatty(2) and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False
