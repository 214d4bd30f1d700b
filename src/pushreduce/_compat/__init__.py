"""Keeps programs of earlier releases working. See docs/compatibility.md.

    moved_modules.py  table of old import paths
    moved_names.py    table of old names
    changed_calls.py  tables of old signatures and attributes
    adapters/         the code that those tables point to where an alias is not enough
    importer.py       the import hook that applies the tables
    patches.py        how one table entry is applied to a class or a function

No other package imports this one. Migrations of stored data are beside the code that reads that data.
"""
