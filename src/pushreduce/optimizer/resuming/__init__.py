"""Carries an algorithm's state through every way in which a script saves and loads its optimizer.

`part.py` saves and loads that state. The other modules call it where torch would leave it out.
"""
