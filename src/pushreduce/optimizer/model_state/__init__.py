"""What a script keeps in or beside its model and an algorithm does not know of, such as masks and averaged weights."""
