"""Which logins cost a check of their password, and in which order."""

import asyncio
from collections.abc import Iterator
from threading import Event

import pytest

from jobguard_store.errors import TooManyRequests
from jobguard_store.node import credentials
from tests.harness.clocks import HOUR_S


class Logins:
    """A password is its own hash here, and no check ends until `may_end` is set."""

    def __init__(self) -> None:
        self.passwords = credentials.Passwords()
        self.checked: list[str] = []
        self.may_end = Event()

    def check(self, password: bytes, hashed: bytes) -> bool:
        self.checked.append(password.decode())
        self.may_end.wait(HOUR_S)
        return password == hashed

    async def begin(self, *passwords: str, stored: bytes = b"right") -> asyncio.Future[list[bool]]:
        answers = asyncio.gather(*(self.passwords.fits("app", each, stored) for each in passwords))
        await asyncio.sleep(0)
        return answers

    async def fit(self, *passwords: str, stored: bytes = b"right") -> list[bool]:
        return await (await self.begin(*passwords, stored=stored))


@pytest.fixture
def logins(monkeypatch: pytest.MonkeyPatch) -> Iterator[Logins]:
    logins = Logins()
    monkeypatch.setattr(credentials, "_fits", logins.check)
    monkeypatch.setattr(credentials, "_WAIT_MAX_S", HOUR_S)
    yield logins
    logins.may_end.set()
    logins.passwords.close()


def test_a_right_password_is_checked_once_for_each_hash_and_a_wrong_one_each_time(logins: Logins) -> None:
    async def story() -> None:
        assert await logins.fit(*["right"] * 500) == [True] * 500
        for _ in range(2):
            assert await logins.fit("wrong", "right") == [False, True]
        assert await logins.fit("right", stored=b"changed") == [False]

    logins.may_end.set()
    asyncio.run(story())
    assert logins.checked == ["right", "wrong", "wrong", "right"]


def test_a_known_password_does_not_wait_for_wrong_ones(logins: Logins) -> None:
    async def story() -> None:
        logins.may_end.set()
        await logins.fit("right")
        logins.may_end.clear()
        flood = await logins.begin(*map(str, range(150)))
        assert await logins.fit("right") == [True]
        logins.may_end.set()
        assert not any(await flood)

    asyncio.run(story())


def test_callers_that_left_cost_nothing_and_one_that_returns_is_ahead_of_a_flood(
    logins: Logins, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        first, leaving = await logins.begin("first"), await logins.begin("hangs up")
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        with monkeypatch.context() as patched:
            patched.setattr(credentials, "_WAIT_MAX_S", 0.0)
            with pytest.raises(TooManyRequests):
                await logins.fit("right")
        flood, again = await logins.begin(*map(str, range(150))), await logins.begin("right")
        logins.may_end.set()
        assert (await first, await again, any(await flood)) == ([False], [True], False)

    asyncio.run(story())
    assert logins.checked == ["first", "right", *map(str, range(150))]
