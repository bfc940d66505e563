"""jobguard's own store.

PYTEST_DONT_REWRITE keeps pytest from warning if this package was imported before pytest asks for it.
"""
