"""The mirror behind `Config` and `TypedConfig`, which gives each process's follower a reader."""

from collections.abc import Callable, Hashable, Iterable

from jobguard.etcd.client import EtcdClient
from jobguard.live_config.follower import Follower
from jobguard.live_config.reader import ConfigReader, Subscription
from jobguard.live_config.reporter import close_together
from jobguard.mirror import Mirror
from jobguard.runs.keys import Keys
from jobguard.system.event_loops import AwaitedCallback
from jobguard.system.forks import this_process


class ConfigMirror(Mirror):
    """The mirror of a live configuration. Each process that follows it is listed as a reader."""

    def __init__(self, client: EtcdClient, prefix: str, subscription: Subscription) -> None:
        super().__init__(client, prefix)
        self._subscription = subscription

    def _new_reader(self, parent: Follower | None) -> ConfigReader:
        return ConfigReader(
            self._subscription, Keys(self._client.namespace), parent.reader if parent else None
        )

    def reported(self, callback: Callable[..., object]) -> Callable[..., None]:
        """Return a function that calls a program's callback, and has its outcome reported.

        That function takes a topic, and then the callback's arguments. See outcomes.py for topics.
        """
        awaited = AwaitedCallback(callback)
        self._subscription.has_callbacks = True
        self.update_report()

        def call(topic: Hashable, *args: object) -> None:
            if reader := self._reader():
                awaited(*args, ended=reader.outcomes.begin((awaited, topic)))
            else:
                awaited(*args)

        return call

    def update_report(self) -> None:
        if reader := self._reader():
            reader.reporter.notify()

    def is_kept(self, key: bytes) -> bool:
        """Whether this process has the key only from a store that an empty one has replaced."""
        reader = self._reader()
        return reader is not None and key in reader.kept.items

    def wait_until_deleted(self, key: bytes, timeout: float) -> None:
        follower = self._follower()
        follower.wait_until(lambda: key not in follower.items, timeout)

    def _reader(self) -> ConfigReader | None:
        follower = self._followers.get(this_process())
        return follower.reader if follower else None


def withdraw_reports(mirrors: Iterable[ConfigMirror]) -> None:
    close_together([reader.reporter for mirror in mirrors if (reader := mirror._reader())])
