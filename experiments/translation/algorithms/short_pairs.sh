#!/usr/bin/env bash
# Copies the pairs of data/gettext_en_de with at most eight English words to data/short_en_de. They are two thirds of
# the pairs and a third of the words.
set -euo pipefail

mkdir -p data/short_en_de
for part in train validation test; do
    paste data/gettext_en_de/$part.en data/gettext_en_de/$part.de |
        awk -F '\t' -v file="data/short_en_de/$part" \
            'NF == 2 && split($1, words, " ") <= 8 { print $1 > (file ".en"); print $2 > (file ".de") }'
done
