"""A glance sees each change of the settings that `django.conf.settings.configure()` holds."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.conf import UserSettingsHolder

from jobguard.locking.glance import Glance

pytestmark = pytest.mark.slow


def test_changes_are_noticed_without_the_holders_slow_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    defaults = SimpleNamespace()
    holder = UserSettingsHolder(defaults)
    monkeypatch.setattr(UserSettingsHolder, "__getattr__", slow := Mock(side_effect=AttributeError))
    for change in (
        lambda: setattr(defaults, "NAME", "default"),
        lambda: delattr(holder, "NAME"),
        lambda: setattr(holder, "NAME", "own"),
        lambda: setattr(holder, "NAME", "another"),
    ):
        glance = Glance()
        glance.at_names(holder, ["NAME"])
        slow.reset_mock()
        assert glance.are_unchanged()
        slow.assert_not_called()
        change()
        assert not glance.are_unchanged()
