#!/usr/bin/env bash
# Makes a miniature ImageNet (40 classes, 5000 images, 60 MB) of photographs from Debian's packages, without root, in
# data/miniature_imagenet of the working directory (or the directory given). Run it in the activated environment.
#
#   scripts/get_miniature_imagenet.sh [--form folders|flat|shards] [DIRECTORY]
#
# folders (the default): train/CLASS/* and val/CLASS/*; flat: val/* with LOC_val_solution.csv; shards: WebDataset's.
set -euo pipefail

fail() { echo "get_miniature_imagenet.sh: $1" >&2; exit "${2-1}"; }

form=folders
while (($#)); do
    case $1 in
        -h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" | sed '/^set /d'; exit ;;
        --form) form=${2-}; shift 2 || fail "--form needs a value: folders, flat or shards" 2 ;;
        -*) fail "unknown option $1: see --help" 2 ;;
        *) break ;;
    esac
done
case $form in folders | flat | shards) ;; *) fail "--form $form: give folders, flat or shards" 2 ;; esac
(($# <= 1)) || fail "more than one directory: $*" 2
target=${1:-data/miniature_imagenet}
packages=(lomiri-wallpapers-16.04 mate-backgrounds python3-skimage)

if [[ -s $target/README.md ]]; then echo "$target is there already"; exit 0; fi
[[ ! -e $target || -z $(ls -A "$target") ]] || fail "$target exists, and holds something else: name another directory" 2
for tool in apt-get dpkg-deb python; do
    command -v "$tool" > /dev/null || fail "no $tool here: run it on Debian, in the activated environment"
done
{ mkdir -p "$(dirname "$target")" && work=$(mktemp -d "$(dirname "$target")/.miniature.XXXXXX"); } 2> /dev/null ||
    fail "cannot write to $(dirname "$target"): name another directory" 2
trap 'rm -rf "$work"' EXIT
(cd "$work" && apt-get -q -o APT::Sandbox::User=root download "${packages[@]}") ||
    fail "apt-get does not know all of ${packages[*]}: run 'apt-get update' (as root), or add Debian's section main"
for package in "${packages[@]}"; do dpkg-deb -x "$work/$package"_*.deb "$work/$package"; done
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
PYTHONPATH=$root/src:$root python -m experiments.corpora.miniature_imagenet --form "$form" "$work" "$work/made"
# Whole or not at all. Another of these may have come first.
mv -T "$work/made" "$target" 2> /dev/null || [[ -s $target/README.md ]] ||
    fail "cannot write $target: name another directory"
echo "the miniature ImageNet is in $target"
