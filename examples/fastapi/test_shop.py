"""The shop's tests need no store, because pytest.ini sets `jobguard_isolate`."""

import asyncio
import threading

import shop
from fastapi.testclient import TestClient

browser = TestClient(shop.app)


def test_a_closed_checkout_takes_no_payment(jobguard_isolation):
    jobguard_isolation.set_config("flags/checkout", False)
    assert browser.post("/orders/7/pay").status_code == 503


def test_an_order_is_paid():
    assert browser.post("/orders/7/pay").json() == {"paid": 7}


def test_two_servers_never_charge_an_order_together(jobguard_isolation):
    with jobguard_isolation.hold_lock("order-7"):
        assert browser.post("/orders/7/pay").status_code == 409
        assert browser.post("/orders/8/pay").status_code == 200


def test_a_payment_that_has_lost_its_lock_is_no_success(jobguard_isolation, monkeypatch):
    async def charge(order):
        jobguard_isolation.lose_lock(f"order-{order}")

    monkeypatch.setattr(shop, "charge", charge)
    assert browser.post("/orders/7/pay").status_code == 500


def test_a_server_imports_until_another_one_leads(jobguard_isolation, monkeypatch):
    has_imported = threading.Event()

    async def import_prices():
        has_imported.set()
        await asyncio.sleep(0.01)

    monkeypatch.setattr(shop, "import_prices", import_prices)
    with TestClient(shop.app):
        assert has_imported.wait(10)
        jobguard_isolation.hold_lead("importer")
        jobguard_isolation.lose_lead("importer")
        assert not shop.importer.is_leader()
