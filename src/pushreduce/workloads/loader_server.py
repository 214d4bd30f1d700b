"""The module that the fork server of the loader processes preloads. Nothing else may import it.

Because the server imports torch once, a rank's loaders share that memory and do not spend seconds importing it. The
server also leaves the process group. Ctrl-C and launchers signal whole groups, but the rank still needs its loaders for
the steps up to its last checkpoint. The server exits when the rank does.
"""

import os

import torch  # noqa: F401
import torchvision.transforms.v2  # noqa: F401

os.setsid()
