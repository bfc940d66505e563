"""The mirror behind `Config` and `TypedConfig`, which gives each process's follower a reader."""

from collections.abc import Callable, Iterable, Mapping
from urllib.parse import unquote

from jobguard.etcd.client import EtcdClient
from jobguard.etcd.wire import KeyValue
from jobguard.inputs.masking import error_text
from jobguard.live_config.follower import Follower
from jobguard.live_config.outcomes import Topic
from jobguard.live_config.reader import ConfigReader, Subscription
from jobguard.live_config.reporter import close_together
from jobguard.live_config.secret_values import without_secrets
from jobguard.live_config.values import operators_value
from jobguard.mirror import Mirror, followed_mirrors
from jobguard.runs.keys import Keys
from jobguard.system.event_loops import AwaitedCallback
from jobguard.system.forks import this_process


class ConfigMirror(Mirror):
    """The mirror of a live configuration. Each process that follows it is listed as a reader."""

    def __init__(self, client: EtcdClient, prefix: str, subscription: Subscription) -> None:
        super().__init__(client, prefix)
        self._root = prefix
        self._subscription = subscription

    def _new_reader(self, parent: Follower | None) -> ConfigReader:
        return ConfigReader(
            self._subscription, Keys(self._client.namespace), parent.reader if parent else None
        )

    def reported(self, callback: Callable[..., object]) -> AwaitedCallback:
        """Prepare a program's callback for `call`."""
        self._subscription.has_callbacks = True
        self.update_report()
        return AwaitedCallback(callback)

    def call(self, topic: Topic, *args: object) -> None:
        """Call the topic's callback, and have its outcome reported."""
        follower = self._followers.get(this_process())
        if follower is None or follower.reader is None:
            topic.callback(*args)
            return
        # An error may quote the old value as well as the new one.
        known = follower.items, follower.former_items

        def text_of(error: BaseException) -> str:
            return error_text(error, lambda text: self.masked(text, *known))

        topic.callback(*args, ended=follower.reader.outcomes.begin(topic, text_of))

    def has_failed(self, topic: Topic) -> bool:
        reader = self._reader()
        return reader is not None and reader.outcomes.has_failed(topic)

    def masked(self, text: str, *states: Mapping[bytes, KeyValue]) -> str:
        """Mask the secrets of these states of this mirror, and of all configurations in this process."""
        values = [value for items in states for value in self._named(items)]
        for mirror in followed_mirrors(lambda _: True):
            if isinstance(mirror, ConfigMirror) and (follower := mirror._followers.get(this_process())):
                values += mirror._named(follower.items)
        return without_secrets(text, values)

    def whole_key(self, key: bytes) -> str:
        """Return a key as operators write it, such as "db/host"."""
        name = unquote(key.decode(errors="replace").removeprefix(self._root))
        return f"{self._subscription.prefix}/{name}" if self._subscription.prefix else name

    def _named(self, items: Mapping[bytes, KeyValue]) -> list[tuple[str, object]]:
        return [(self.whole_key(key), operators_value(kv.value)) for key, kv in items.items()]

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
