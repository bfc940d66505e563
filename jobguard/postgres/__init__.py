"""A PostgreSQL database as the store. It answers the requests that the client sends to the other stores.

Invariant: only `postgres.drivers` imports a driver, and only when such a URL is used.
"""
