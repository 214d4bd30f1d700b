"""What kills, freezes, outages and joins cost a job whose hosts come and go."""
