"""Build msgspec's decoders for the types that threads will decode.

msgspec analyses a type when a decoder first needs it. Meanwhile it runs Python code, and so other threads.
One that decodes the same type then crashes the interpreter (seen with msgspec 0.20 to 0.22). So a module
whose Structs are decoded builds their decoders while it is imported, when nobody decodes them yet.
"""

import os
import threading
from collections.abc import Iterator, Mapping

import msgspec

from jobguard.system.forks import PerProcess
from jobguard.system.posix import IS_POSIX

# In a brief command, a field's type may be imported only now, and its module builds decoders, too.
_alone = PerProcess(lambda: threading.RLock())
if IS_POSIX:
    # A child must not inherit a decoder that is half built.
    os.register_at_fork(before=lambda: _alone.get().acquire(), after_in_parent=lambda: _alone.get().release())


def build_decoders(*kinds: type) -> None:
    """Build the decoders of these types, before any thread decodes them."""
    with _alone.get():
        for kind in kinds:
            msgspec.json.Decoder(kind)


def structs_in(namespace: Mapping[str, object]) -> Iterator[type]:
    """Return the Structs among a module's names."""
    for value in tuple(namespace.values()):
        if isinstance(value, type) and issubclass(value, msgspec.Struct) and value is not msgspec.Struct:
            yield value
