#!/usr/bin/env bash
# Builds a miniature ImageNet (40 classes, 5000 images, 60 MB) from photographs in Debian's packages, in DIRECTORY
# (default: data/miniature_imagenet). It does not need root. Run it in the activated environment.
#
#   scripts/get_miniature_imagenet.sh [--form folders|flat|shards] [DIRECTORY]
#
# --form folders (the default) writes train/CLASS/* and val/CLASS/*, flat writes val/* with LOC_val_solution.csv, and
# shards writes WebDataset files.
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
case $form in folders | flat | shards) ;; *) fail "--form $form: choose folders, flat or shards" 2 ;; esac
(($# <= 1)) || fail "expected at most one directory, but got: $*" 2
target=${1:-data/miniature_imagenet}
packages=(lomiri-wallpapers-16.04 mate-backgrounds python3-skimage)

if [[ -s $target/README.md ]]; then echo "$target already exists"; exit 0; fi
[[ ! -e $target || -z $(ls -A "$target") ]] || fail "$target exists and is not empty: name another directory" 2
for tool in apt-get dpkg-deb python; do
    command -v "$tool" > /dev/null || fail "$tool is not installed: run this script on Debian, in the activated environment"
done
{ mkdir -p "$(dirname "$target")" && work=$(mktemp -d "$(dirname "$target")/.miniature.XXXXXX"); } 2> /dev/null ||
    fail "cannot write to $(dirname "$target"): name another directory" 2
trap 'rm -rf "$work"' EXIT
(cd "$work" && apt-get -q -o APT::Sandbox::User=root download "${packages[@]}") ||
    fail "apt-get cannot find all of ${packages[*]}: run 'apt-get update' (as root), or add Debian's section main"
for package in "${packages[@]}"; do dpkg-deb -x "$work/$package"_*.deb "$work/$package"; done
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
PYTHONPATH=$root/src:$root python -m experiments.harness.corpora.miniature_imagenet --form "$form" "$work" "$work/made"
# The rename is atomic. It fails if a concurrent run of this script finished first.
mv -T "$work/made" "$target" 2> /dev/null || [[ -s $target/README.md ]] ||
    fail "cannot write $target: name another directory"
echo "the miniature ImageNet is in $target"
