"""The same jobs, written once for each system. A peer's module runs in the peer's own virtual environment."""
