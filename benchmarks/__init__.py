"""Measure jobguard. `make help` lists the commands, and `__main__.py` is `make bench`."""
