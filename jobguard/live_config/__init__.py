"""The parts of the live configuration, behind the public `Config`, `TypedConfig` and `Mirror`.

    store ──▶ follower.py ──▶ a process's copy, and its callbacks
                  └──▶ reader.py ──▶ reporter.py ──▶ the process's report in the store

Read follower.py first. Operators change values with operate/config.py, and observe/facts/config_readers.py
judges the reports.
"""
