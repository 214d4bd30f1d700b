"""Format versions of stored data, and one migration module for each kind of data.

Migrations take plain dictionaries and return new ones. They never write a file, and they import neither torch nor any
other package of pushreduce.
"""
