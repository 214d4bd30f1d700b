"""A script that only talks to its agent, so that it starts in a moment. It counts on from its saved state.

It trains for as long as the file of --hold exists, and then writes what it has seen into out/.
"""

import argparse
import json
import os
import sys
import time
from pathlib import Path

from pushreduce.communication.interface.agent_messages import Ending, UsesStates, Utilisation
from pushreduce.communication.runtime.agent import client

parser = argparse.ArgumentParser()
parser.add_argument("--hold", default="")
parser.add_argument("--on-rank-1", default="", help="A statement.")
options, _ = parser.parse_known_args()

agent = client()
agent.resumption = "on demand"
state = Path(agent.assignment.folder, "num_saves")
num_saves = int(state.read_text()) if state.exists() else 0


def save():
    state.parent.mkdir(parents=True, exist_ok=True)
    state.write_text(str(num_saves + 1))


agent.save = save
agent.tell(UsesStates([state.name]))
group = agent.next_rendezvous()
agent.tell(Utilisation(1 / len(group.hosts), 0.25, speed_up=1.5))
print(f"working with {len(group.hosts)} after {num_saves} saves")
try:
    if group.rank == 1:
        exec(options.on_rank_1)
    while os.path.exists(options.hold):
        agent.stop_if_interrupted()
        time.sleep(0.02)
finally:
    agent.tell(Ending())
seen = {"arguments": sys.argv[1:], "variables": dict(os.environ), "rank": group.rank}
Path("out").mkdir(exist_ok=True)
Path("out/seen.json").write_text(json.dumps(seen))
Path("out/model").write_text("trained")
