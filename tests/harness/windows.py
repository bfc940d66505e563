"""Imitate Windows: as a process's `sitecustomize`, this hides from jobguard what Python lacks there.

Other packages see the real system, because they would otherwise call Windows itself.
"""

import builtins
import re
from typing import Any

_MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "termios"}
_NAMES = {
    "os": r"fork|register_at_fork|killpg|[gs]et(e?[ug]id|pgid|pgrp|sid)|waitid|memfd_create|uname|sysconf"
    r"|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK)|WNOHANG",
    "select": r"e?poll|POLL.*",
    "signal": r"SIG(?!ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN).*|pthread_.*|setitimer|alarm",
    "socket": r"AF_UNIX|MSG_DONTWAIT",
    "time": r"CLOCK_.*|clock_.*|tzset",
}
_real_import = builtins.__import__


class _Lacking:
    def __init__(self, module: Any) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        if re.fullmatch(_NAMES[self._module.__name__], name):
            raise AttributeError(f"module {self._module.__name__!r} has no attribute {name!r}")
        return getattr(self._module, name)


def _import(name: str, globals: Any = None, *arguments: Any, **keywords: Any) -> Any:
    is_ours = (globals or {}).get("__name__", "").startswith("jobguard")
    if is_ours and name in _MODULES:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
    module = _real_import(name, globals, *arguments, **keywords)
    return _Lacking(module) if is_ours and name in _NAMES else module


if __name__ == "sitecustomize":
    builtins.__import__ = _import
