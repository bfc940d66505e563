"""Measure jobguard. `make bench ARGS=--help` lists the benchmarks, and `__main__.py` is `make bench`."""
