"""Runs a program on the torch backend as if the ranks were on several hosts: as_hosts.py 2,1 PROGRAM ARGUMENTS..."""

import runpy
import sys

from pushreduce.communication.torch_distributed import job

sizes = [int(each) for each in sys.argv[1].split(",")]
places = [(host, index, size) for host, size in enumerate(sizes) for index in range(size)]


def place_on_host(rank):
    job._machines[:] = [f"host{host}" for host, _, _ in places]
    return places[rank][1:]


job._place_on_host = place_on_host
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
