#!/usr/bin/env bash
# Makes English-German text for --dataset translation, without root, in data/gettext_en_de of the working directory (or the
# directory given): 172 thousand pairs for training, messages of some eighty programs and LibreOffice's help. They are taken
# from Debian 12's packages (331 MB are fetched). Needs the project's environment (source .venv/bin/activate).
#
#   scripts/get_gettext_corpus.sh [DIRECTORY]
set -euo pipefail

fail() { echo "get_gettext_corpus.sh: $1" >&2; exit "${2-1}"; }

case ${1-} in
    -h | --help) sed -n '2,/^set/s/^# \{0,1\}//p' "$0" | sed '/^set /d'; exit ;;
    -*) fail "unknown option $1: give a directory, or nothing" 2 ;;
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
    fail "the text is of Debian 12's packages, and this is another system: run it in a container of debian:12, and copy $target"
python -c 'import polib, tqdm' 2> /dev/null ||
    fail "python has no polib or no tqdm: activate the project's environment (scripts/setup.sh makes it)"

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
PYTHONPATH=$root/src:$root python -m experiments.corpora.gettext_corpus "$packages" "$target"
complete || fail "the packages did not hold all of the text"
echo "the text is in $target; next: scripts/prepare_translation $target --vocabulary-size 4000"
