"""Keeps programs and stored runs of earlier releases working. See docs/compatibility.md.

    formats/          format versions, migrations of stored data, and the old keys that outputs still contain
    moved_names.py    table of old import paths and names
    changed_calls.py  tables of old signatures and attributes
    adapters/         the code that those tables point to where an alias is not enough
    importer.py       the import hook that applies the tables
    patches.py        how one table entry is applied to a class or a function

The other packages import only `formats`, which imports none of them.
"""
