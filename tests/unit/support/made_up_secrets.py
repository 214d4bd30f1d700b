"""Secrets that are random enough for a scanner, and open nothing."""

import hashlib
import random
import string

KEY = hashlib.sha1(b"made up").hexdigest()
LETTERS = "".join(random.Random(0).choices(string.ascii_letters, k=200))
MIXED = "".join(random.Random(0).choices(string.ascii_letters + string.digits, k=200))
TOKEN = f"hf_{LETTERS[:34]}"
PRIVATE_KEY = "-----BEGIN OPENSSH " + f"PRIVATE KEY-----\n{MIXED}\n-----END OPENSSH PRIVATE KEY-----\n"
