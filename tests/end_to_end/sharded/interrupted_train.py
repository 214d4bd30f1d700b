"""Runs `train`, and lets rank 1 send itself a signal in its first validation batch: interrupted_train.py SIGNAL ..."""

import os
import signal
import sys

from pushreduce.cli.train import main
from pushreduce.workloads.images.workload import ImageClassification

score = ImageClassification.score


def score_and_signal(*arguments):
    if os.environ["RANK"] == "1":
        os.kill(os.getpid(), signal.Signals[sys.argv[1]])
    return score(*arguments)


ImageClassification.score = score_and_signal
main(sys.argv[2:])
