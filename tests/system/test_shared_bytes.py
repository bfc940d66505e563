"""Shared bytes are read whole, or not at all."""

from jobguard.system.shared_bytes import SharedBytes


def test_a_shorter_value_replaces_a_longer_one() -> None:
    shared = SharedBytes(8)
    assert shared.read() == b""
    shared.write(b"12345678")
    assert shared.read() == b"12345678"
    shared.write(b"a\n")
    assert shared.read() == b"a\n"


def test_a_value_that_is_too_long_leaves_no_older_one_behind() -> None:
    shared = SharedBytes(8)
    shared.write(b"old")
    shared.write(b"123456789")
    assert shared.read() == b""


def test_a_write_that_was_cut_short_is_not_read() -> None:
    shared = SharedBytes(8)
    shared.write(b"12345678")
    shared._memory[-1:] = b"?"
    assert shared.read() == b""
