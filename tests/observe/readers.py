"""Ask every reader of a namespace's health for its judgement."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from html import unescape
from typing import Any

import pytest
from flask import Flask
from flask.testing import FlaskClient

from jobguard import Client, observe
from jobguard.alarms.changes import Alert
from jobguard.alarms.incidents import Causes
from jobguard.alarms.webhook import news
from jobguard_webui.reading import expire_all
from tests.observe.scene import HOUR, Scene


@dataclass
class Judgement:
    """What the six readers say. Only the sentences may differ between two judgements that are equal."""

    status: tuple[int, list[tuple[str, str, bool, list[str]]]]
    doctor: tuple[int, list[tuple[str, str]]]
    cards: list[bool]  # whether each is urgent
    metrics: list[str]
    alarms: list[str]
    events: list[str]
    headlines: list[str] = field(compare=False)
    findings: str = field(compare=False)
    page: str = field(compare=False)


@pytest.fixture
def judge(
    client: Client, scene: Scene, app: Flask, pages: FlaskClient, api: FlaskClient
) -> Callable[[], Judgement]:
    def command(name: str) -> tuple[int, Any]:
        result = scene.paste(f"jobguard {name} -o json")
        return result.exit_code, json.loads(result.stdout)

    def judgement() -> Judgement:
        expire_all(app)
        (status_code, status), (doctor_code, doctor) = command("status"), command("doctor")
        view, causes, page = observe.overview(client), Causes(), unescape(pages.get("/").text)
        jobs = {each.job: each for each in view.health}
        looks = (causes.steps(view.attention, jobs, {}, view.at + hours * HOUR) for hours in range(3))
        steps = next(filter(None, looks), [])
        return Judgement(
            status=(
                status_code,
                [(p["kind"], p["cause"], p["urgent"], p["jobs"]) for p in status["attention"]],
            ),
            doctor=(doctor_code, [(each["check"], each["status"]) for each in doctor["findings"]]),
            cards=[bool(each) for each in re.findall(r'<article class="(?:concern|folded)( urgent)?"', page)],
            metrics=re.findall(r"^jobguard_problems(.*)$", api.get("/metrics").text, re.MULTILINE),
            alarms=[each.report.concern.cause for each in steps if isinstance(each.report, Alert)],
            events=[each.event for each in news(view.health, {}, view.at)],
            headlines=[each["headline"] for each in status["attention"]],
            findings="\n".join(each["text"] for each in doctor["findings"]),
            page=page,
        )

    return judgement
