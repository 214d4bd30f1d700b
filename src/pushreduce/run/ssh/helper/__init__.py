"""The program that answers the terminal's requests on a host, until the connection ends.

Its source travels through the connection, because the host may lack pushreduce. These modules therefore import only
the standard library, and names from the modules before them in `MODULES`.
"""

_OWN_MODULES = ("wire", "files", "packages", "outside", "ports", "agent_process", "server")
_SHARED_MODULES = ("pushreduce.run.directory.entries", "pushreduce.run.trainers.write_log")
MODULES = (*_SHARED_MODULES, *(f"{__name__}.{module}" for module in _OWN_MODULES))
