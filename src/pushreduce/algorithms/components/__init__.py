"""What pages of more than one algorithm are made of: tallies, the precision of messages, averages inside a host.

A part comes here when a second page needs it, and knows `communication.contract` only. No algorithm is named here.
"""
