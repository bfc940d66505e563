"""Check in a microsecond whether any of some dozen attributes and items has changed.

Each read of `jobguard.Config` must notice a change of the settings. A loop in Python over all their spellings
takes several times as long as the read. So the places are listed once, and then `map` visits them in C.

Values are compared by identity, because `==` would make a lazy object load itself. A place that returns a new
object each time always counts as changed, which is slow but right.
"""

import os
import sys
from collections.abc import Collection, Iterable, Mapping
from itertools import repeat
from operator import is_
from typing import Any


class Glance:
    """Some places, and what they had. Each `at_` method adds a place, and returns its value."""

    __slots__ = ("_attributes", "_containers", "_copies", "_dicts", "_items", "_keys", "_names", "_objects")

    def __init__(self) -> None:
        self._dicts: list[dict[Any, Any]] = []
        self._keys: list[object] = []
        self._items: list[object] = []
        self._objects: list[object] = []
        self._names: list[str] = []
        self._attributes: list[object] = []
        self._containers: list[object] = []
        self._copies: list[object] = []

    def are_unchanged(self) -> bool:
        try:
            return (
                all(map(is_, map(dict.get, self._dicts, self._keys), self._items))
                and all(map(is_, map(getattr, self._objects, self._names, repeat(None)), self._attributes))
                and self._containers == self._copies
            )
        except ReferenceError:
            # An object behind a weak proxy is gone.
            return False

    def at_item(self, mapping: Mapping[Any, Any], key: object) -> Any:
        if type(mapping) is not dict:
            return self.at_attribute(_Item(mapping, key), "value")
        value = mapping.get(key)
        self._dicts.append(mapping)
        self._keys.append(key)
        self._items.append(value)
        return self.at_contents(value)

    def at_attribute(self, owner: object, name: str) -> Any:
        value = getattr(owner, name, None)
        self._objects.append(owner)
        self._names.append(name)
        self._attributes.append(value)
        return self.at_contents(value)

    def at_contents(self, value: Any) -> Any:
        """Also notice if a list or a set is changed in place."""
        if type(value) in (list, set):
            self._containers.append(value)
            self._copies.append(value.copy())
        return value

    def at_names(self, source: Any, names: Collection[str]) -> None:
        """Add these items of a mapping, or these attributes of any other object."""
        # Django's `settings.configure()` makes a holder that runs Python code for each missing name.
        if type(source) is getattr(sys.modules.get("django.conf"), "UserSettingsHolder", None):
            self.at_attribute(source, "_deleted")
            self.at_names(vars(source), names)
            self.at_names(self.at_attribute(source, "default_settings"), names)
            return
        add = self.at_item if issubclass(type(source), Mapping) else self.at_attribute
        for name in names:
            add(source, name)

    def at_environment(self, names: Iterable[str]) -> None:
        environ = self.at_attribute(os, "environ")
        # `os.environ` raises for each missing name, and decodes on each read. A test may have replaced it.
        encoded = getattr(environ, "_data", None)
        for name in names:
            if encoded is None:
                self.at_item(environ, name)
            else:
                self.at_item(encoded, environ.encodekey(name))


class _Item:
    """An item of any mapping, as an attribute."""

    def __init__(self, mapping: Mapping[Any, Any], key: object) -> None:
        self._mapping = mapping
        self._key = key

    @property
    def value(self) -> Any:
        return self._mapping.get(self._key)
