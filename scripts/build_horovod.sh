#!/usr/bin/env bash
# Builds Horovod and installs it in the active environment. This is the earlier name of scripts/install_horovod.sh.
#
#   scripts/build_horovod.sh [--gpu]
#
# Without --gpu it builds for the CPU only. It replaces an installed Horovod that was built for something else.
set -euo pipefail
exec "$(dirname "${BASH_SOURCE[0]}")/install_horovod.sh" --cpu --replace "$@"
