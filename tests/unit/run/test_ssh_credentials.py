"""Which files count as credentials. All secrets here are made up."""

import json
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from made_up_secrets import KEY, LETTERS, MIXED, PRIVATE_KEY, TOKEN

from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.ssh.selection import Selection

ASSIGNMENT = f"api_key: {KEY}"
SECRETS = {
    "conf/secrets.py": f'WANDB_API_KEY = "{KEY}"\n',
    "typed.py": f'class Settings:\n    api_key: str = "{KEY}"\n',
    "login.py": f'wandb.login(key="{KEY}")\n',
    "set_env.sh": f"export WANDB_KEY={KEY}\n",
    "start.sh": f"COMET_API_KEY={KEY} python train.py\n",
    "config.local.yaml": "rate: 1\r\ndatabase_password: swordfish  # for example\r\n",
    "creds.json": json.dumps({"url": "example.com", "eos_token": "end", "client_secret": KEY}),
    "settings.toml": f'[hub]\ntoken = "{KEY}"\n',
    "database.ini": "url = postgresql://me:swordfish@db/rows\n",
    "outputs/.hydra/config.yaml": f"logger:\n  api_key: {KEY}\n",
    "notebook.ipynb": json.dumps({"source": [f'os.environ["WANDB_API_KEY"] = "{KEY}"\n']}),
    "_netrc": "machine example.invalid login me password swordfish\n",
    ".bash_history": f"wandb login {KEY}\n" + "ls -l\n" * 4000,
    "wandb_key_old.txt": f"{KEY}\n",
    "notes.md": f"Log in with {'ghp_' + KEY[:36]}.",
    "long.py": "step = 1\n" * 3000 + f"login('{TOKEN}')\n",
    "with_plots.ipynb": json.dumps({"image/png": "iVBORw0K" * 9000, "source": [f'api_key = "{KEY}"\n']}),
    "me_accessKeys.csv": f"Access key ID,Secret access key\nAKIA{LETTERS[:16].upper()},{MIXED[:40]}\n",
    "aws.sh": f"aws configure set aws_secret_access_key {MIXED[:40]}\n",
    "kaggle.sh": f"export KAGGLE_KEY={KEY[:32]}\n",
    "base64.sh": f"export MY_API_KEY={MIXED[:20]}/{MIXED[20:30]}+{MIXED[30:40]}\n",
    "continued.py": f'wandb.login(\n    key="{KEY}",\n)\n',
    "logs/run1.txt": "step\n" * 5000 + f"{TOKEN}\n",
    "launch": "#!/bin/sh\n" + "true\n" * 5000 + f"login {TOKEN}\n",
    "setup.sh": f"wandb login {KEY}\n",
    "clone.sh": f"git clone https://github_pat_{MIXED[:22]}_{MIXED[22:81]}@github.com/someone/private\n",
    "gitlab.txt": f"glpat-{MIXED[:20]}\n",
    "maps.py": f"client = Client('AIza{MIXED[:35]}')\n",
    "hub_token.txt": f"{KEY}\n",
    "nohup.out": "step 1 loss 0.5\n",
    "logs/slurm-7.out": "step 1 loss 0.5\n" * 100_000 + f"+ export HF_TOKEN={TOKEN}\n",
}
ORDINARY = {
    "out/tokenizer_config.json": json.dumps(
        {"eos_token": "<|endoftext|>", "unk_token": "UNK", "tokenizer_class": "GPT2TokenizerFast"}, indent=2
    ),
    "out/special_tokens_map.json": '{"pad_token": "[PAD]", "bos_token": "reserved_special_token_250"}',
    "out/generation_config.json": '{"eos_token_id": 50256, "max_new_tokens": 20}',
    "out/cls_token.npy": "",
    "configs/token_classification.yaml": "tokenizer: Qwen/Qwen2.5-0.5B\nuse_auth_token: true\nfirst_pass: greedy\n",
    "configs/hydra.yaml": "api_key: ${oc.env:COMET_API_KEY}\npassword: ???\ndb_password: null\n",
    "configs/template.yaml": "api_key: YOUR_API_KEY_HERE\npassword: <password>\nurl: https://user:token@host\n",
    "configs/paths.yaml": f"token_file: runs/{KEY}.txt\ncache_key: {KEY}\n",
    "train.py": 'token = os.environ["HF_TOKEN"]\npassword = arguments.word\nSORT_KEY = "length"\n',
    "env.sh": 'export HF_TOKEN="$(cat ~/token)"\nexport DB_PASSWORD=$1\n',
    "wandb/run/files/wandb-metadata.json": json.dumps({"git": {"commit": KEY}, "email": "me@example.com"}),
    "wandb/run/logs/debug.log": "settings: {'api_key': '***REDACTED***', 'token': None}\n",
    "data/0001.json": json.dumps({"key": KEY, "tokens": ["a", "b"], "token": "internationalization"}),
    "data/the_secret_garden.txt": "She knew the password: nobody else did. The secret: patience\n",
    "data/rows.csv": "token,label\npassword,1\n",
    "id2token.json": '{"0": "a"}',
    "loss_per_token.csv": "1,2.5\n",
    "guides.csv": "id,guide\n1,ACCATGGCTAGCTAGGATCC\n",
    "metrics.json": '{"eval_highs_and_lows_mean_absolute_error_per_day_total": 0.3}',
    "out/config.json": '{"label2id": {"password_reset": "account_help"}, "use_password": "disabled"}',
    "model.py": "class Wav2Vec2ForTokenClassification(Wav2Vec2PreTrainedModel):\n    pass\n",
    "pinned.py": f'tokenizer_revision = "{KEY}"\nclient = OpenAI(api_key="EMPTY")\n',
    "logs/train.log": "step 1 tokens/s: 5000\n" * 100_000 + f"commit {KEY}\n",
    "data/rows.md5": KEY,
    "data/large.txt": f"{ASSIGNMENT}\n" * 1000,
}


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)


def write(texts):
    for name, text in texts.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def git(command):
    subprocess.run(["git", *command.split()], check=True, capture_output=True)


def suspects():
    selection = Selection()
    files = selection.listing().files
    return {name for name, stamp in files.items() if selection.may_hold_credentials(name, stamp)}


def test_secrets_are_told_from_the_ordinary_files_of_a_project_without_the_network(monkeypatch):
    write(SECRETS | ORDINARY)
    Path("of_powershell.txt").write_text(ASSIGNMENT, encoding="utf-16")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: pytest.fail("a secret is being verified"))
    assert suspects() == {*SECRETS, "of_powershell.txt"}


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_a_key_counts_even_if_git_tracks_its_file():
    write({"tracked.sh": f"export API_KEY={KEY}\n", "new.yaml": ASSIGNMENT})
    git("init")
    git("add tracked.sh")
    assert suspects() == {"tracked.sh", "new.yaml"}


def test_only_its_exact_name_lets_a_file_go():
    write(dict.fromkeys(["a/named.yaml", "a/other.yaml"], ASSIGNMENT))
    write({IGNORE_FILE: "!*.yaml\n!a/", f"a/{IGNORE_FILE}": "!named.yaml"})
    assert suspects() == {"a/other.yaml"}


def test_only_a_private_key_stays_without_a_question():
    write({"deploy": PRIVATE_KEY, "large": PRIVATE_KEY * 1000, "secrets.yaml": ASSIGNMENT, "gold.key": "1"})
    os.mkfifo("pipe")
    selection = Selection()
    assert {name for name in [*os.listdir(), "absent"] if selection.is_private_key(name, None)} == {"deploy"}


def test_a_link_does_not_disguise_well_known_credentials():
    outside = [".netrc", ".kube/config", ".docker/config.json", ".cache/model/config.json"]
    write({f"home/{name}": "words" for name in outside} | {"work/.aws/config": "words"})
    os.chdir("work")
    write({IGNORE_FILE: "!.aws/\n!wanted"})
    links = {"login": ".netrc", "wanted": ".netrc", "cluster": ".kube", "a": ".docker", "b": ".cache/model"}
    for name, target in links.items():
        os.symlink(f"../home/{target}", name)
    assert suspects() == {"login", "cluster/config", "a/config.json"}
