#!/usr/bin/env bash
# Builds an English-German corpus for --dataset translation in DIRECTORY (default: data/gettext_en_de). Its 172,000 training
# pairs are the messages of about eighty programs and LibreOffice's help, from 331 MB of Debian 12 packages.
# It does not need root. Run it in the activated environment (source .venv/bin/activate).
#
#   scripts/get_gettext_corpus.sh [DIRECTORY]
set -euo pipefail

fail() { echo "get_gettext_corpus.sh: $1" >&2; exit "${2-1}"; }

case ${1-} in
    -h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" | sed '/^set /d'; exit ;;
    -*) fail "unknown option $1: pass a directory or no argument" 2 ;;
esac
target=${1:-data/gettext_en_de}
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
train=(
    aegisub-l10n anjuta-common apt ardour-data audacity-data binutils-common bison calligra-data cinnamon-l10n claws-mail-i18n
    coreutils darktable diffutils digikam-data e2fsprogs-l10n evolution-common filezilla-common flatpak fontforge-common
    freeciv-data fwupd gawk gcc-12-locales geany-common gettext gimp-data git gnome-builder gnome-software-common gnucash-common
    gnumeric-common gnupg-l10n gramps grisbi-common grub-common gthumb-data hexchat-common homebank-data inkscape k3b-i18n
    kate5-data kdevelop-l10n kile-l10n kmymoney-common konsole korganizer krita-l10n libc-l10n libglib2.0-data libgtk-3-common
    libkf5kdelibs4support-data libreoffice-help-de libreoffice-help-en-us libreoffice-l10n-de lyx-common make mercurial-common
    mutt nano nautilus-data network-manager network-manager-gnome phpmyadmin pidgin-data postgresql-15 postgresql-client-15
    python3-django rhythmbox-data shotwell-common subversion sudo synaptic systemd tar tellico-data util-linux-locales
    vim-runtime vlc-l10n wget wordpress-l10n wx3.2-i18n wxmaxima
)
validation=(aptitude-common gnome-control-center-data okular)
test=(bash dpkg plasma-desktop-data)

complete() { for file in "$target"/{train,validation,test}.{en,de} "$target/README"; do [[ -s $file ]] || return 1; done; }

if complete; then echo "the text is in $target"; exit 0; fi
# shellcheck disable=SC1091
[[ $(. /etc/os-release 2> /dev/null; echo "${VERSION_CODENAME-}") = bookworm ]] ||
    fail "the corpus needs Debian 12's packages: run this script in a debian:12 container, and copy $target"
python -c 'import polib, tqdm' 2> /dev/null ||
    fail "polib or tqdm is missing: activate the environment of scripts/setup.sh, or install the extra 'experiments'"

{ mkdir -p "$target" && packages=$(mktemp -d "$target/.packages.XXXXXX"); } 2> /dev/null ||
    fail "cannot write to $target: name another directory" 2
trap 'rm -rf "$packages"' EXIT
download() { # SPLIT PACKAGE...
    mkdir "$packages/$1"
    (cd "$packages/$1" && apt-get -q -o APT::Sandbox::User=root download "${@:2}") ||
        fail "apt-get cannot fetch all packages: run 'apt-get update' (as root), or add Debian's section main"
}
download train "${train[@]}"
download validation "${validation[@]}"
download test "${test[@]}"
PYTHONPATH=$root/src:$root python -m experiments.harness.corpora.gettext_corpus "$packages" "$target"
complete || fail "the packages do not contain the whole corpus"
echo "the text is in $target; next, run: pushreduce prepare-translation $target --vocabulary-size 4000"
