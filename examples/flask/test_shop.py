"""The shop's tests need no store, because pytest.ini sets `jobguard_isolate`. Nor do they need a broker."""

from datetime import UTC, datetime, timedelta

import pytest
import shop

import jobguard
from jobguard.testing import fake_run


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setenv("JOBGUARD_WEB_TOKEN", "the token of the tests, which is long enough")
    app = shop.create_app(f"sqlite:///{tmp_path}/shop.db")
    with app.app_context():
        shop.db.create_all()
        yield app
        shop.db.engine.dispose()


def test_a_repeat_writes_the_same_digest(app):
    assert app.test_client().post("/orders").status_code == 201
    tonight = datetime.now(UTC).replace(microsecond=0) + timedelta(hours=1)
    for token, planned in enumerate([tonight, tonight + timedelta(microseconds=1)], 1):
        with fake_run(nominal_time=planned, fencing_token=token):
            shop.write_digest()
    assert [digest.orders for digest in shop.Digest.query] == [1]


def test_the_digest_is_written_with_jobguard_switched_off(app):
    shop.write_digest()
    assert shop.Digest.query.count() == 1


def test_an_attempt_that_wakes_up_after_its_rerun_is_rejected(app):
    with fake_run(fencing_token=2):
        shop.write_digest()
    with fake_run(fencing_token=1), pytest.raises(jobguard.Fenced):
        shop.write_digest()


def test_the_web_ui_asks_visitors_to_sign_in(app):
    page = app.test_client().get("/jobs/", follow_redirects=True)
    assert page.request.path == "/jobs/sign-in"
