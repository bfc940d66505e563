"""A configuration's type either works in full, or is refused with a sentence."""

from dataclasses import dataclass, make_dataclass
from pathlib import Path
from typing import Any, ReadOnly
from zoneinfo import ZoneInfo

import pytest

from jobguard import Client, ConfigurationError, observe

pytestmark = pytest.mark.one_store

type Tree = dict[str, Tree] | int


@dataclass(frozen=True)
class Reports:
    folder: Path = Path("reports")
    zones: tuple[ZoneInfo, ...] = ()


def with_field(kind: Any) -> type[Any]:
    return make_dataclass("Settings", [("field", kind)], frozen=True)


def test_paths_and_time_zones_are_stored_as_text(client: Client) -> None:
    reports = client.config("reports", Reports)
    wanted = Reports(Path("out"), (ZoneInfo("Europe/Berlin"),))
    reports.update(wanted)
    assert reports.value == wanted
    assert [entry.value for entry in observe.config(client).items] == ["out", ["Europe/Berlin"]]
    for wrong in ({"folder": 5}, {"zones": ["Europe/Berln"]}):
        with pytest.raises(ConfigurationError, match="was not changed"):
            reports.update(**wrong)


@pytest.mark.parametrize(
    "annotation", [Tree, ReadOnly[int], "Missing"], ids=["recursive", "read-only", "unknown"]
)
def test_a_type_that_cannot_be_decoded_is_refused(client: Client, annotation: Any) -> None:
    with pytest.raises(ConfigurationError, match="the type Settings cannot be used"):
        client.config("app", with_field(annotation))


def test_a_pydantic_dataclass_is_refused_because_its_validators_would_not_run(client: Client) -> None:
    checked = with_field(int)
    # This attribute is how pydantic itself recognises its dataclasses.
    checked.__pydantic_validator__ = object()
    for kind in (checked, with_field(list[checked] | None)):
        with pytest.raises(ConfigurationError, match="pydantic"):
            client.config("app", kind)
