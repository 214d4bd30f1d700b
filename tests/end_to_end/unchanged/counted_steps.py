"""A script without torch whose model lists what each step has read from `data`.

It takes steps up to the number in the file `limit`, and then waits to be stopped, unless the number is --steps.
"""

import argparse
import json
import time
from pathlib import Path

from pushreduce.communication.interface.agent_messages import Ending, UsesStates
from pushreduce.communication.runtime.agent import client

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--config")
options = parser.parse_args()

agent = client()
agent.resumption = "on demand"
state = Path(agent.assignment.folder, "model")
model = json.loads(state.read_text()) if state.exists() else []


def save():
    state.parent.mkdir(parents=True, exist_ok=True)
    state.write_text(json.dumps(model))


agent.save = save
agent.tell(UsesStates([state.name]))
agent.next_rendezvous()
print(f"begins after {len(model)} steps")
try:
    while len(model) < int(Path("limit").read_text()):
        model.append(Path("data").read_text())
    print("has reached the limit")
    while len(model) < options.steps:
        agent.stop_if_interrupted()
        time.sleep(0.02)
finally:
    agent.tell(Ending())
Path("out/model").write_text(json.dumps(model))
