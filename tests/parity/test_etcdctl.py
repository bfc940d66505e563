"""etcd's own command line tool says the same about our store and about a real etcd."""

import re
import shlex
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE

import pytest

from tests.harness import debian
from tests.harness.certificates import Tls
from tests.harness.stores import Kind, Node, running

pytestmark = pytest.mark.slow

# One command a line. LEASE and MEMBER stand for the ids that the command before has printed. What follows <
# is typed in, with / between the lines. A command with "until" never ends by itself: it is stopped once it
# has printed that word.
SCRIPT = """
put a 1
get a
put a 2 --prev-kv
get a --print-value-only --rev=2
put b x
put c y
get a d
get --prefix --keys-only --order=DESCEND --sort-by=MODIFY ''
get --from-key b --limit=1
get --count-only -w fields a z
txn < mod("b") > "0"/version("c") = "1"//put b 3/get b//get a/
txn -w json < value("b") = "other"//put b 4//del c --prev-kv/get --prefix x/
watch --rev=2 --prev-kv --prefix '' until y
del a --prev-kv
compaction 5
compaction 5
get b --rev=2
watch b --rev=2 until compacted
lease grant 300
put leased v --lease LEASE
lease timetolive LEASE --keys
lease keep-alive --once LEASE
lease list
lease revoke LEASE
lock door echo inside
elect boss me until me
endpoint health
endpoint status -w fields
endpoint hashkv
member list
member add later --learner --peer-urls=http://127.0.0.1:1
member promote MEMBER
member remove MEMBER
move-leader 1
alarm disarm
defrag
snapshot save file
role add reader
role grant-permission reader readwrite app/ --prefix
user add root:secret
user add ann:secret
user grant-role ann reader
user grant-role root root
user get ann --detail
auth enable
--user=ann:wrong put app/1 v
--user=ann:secret put app/1 v
--user=ann:secret put other v
--user=ann:secret watch --prefix app/ --rev=6 until v
--user=root:secret auth disable
user delete ann
"""

# What differs between two clusters, or between two tries.
VARIES = re.compile(
    r"""\w*(?:_id|ID|Leader|Index|Size|InUse|_?[tT]erm)"\s?:\s?\d+
    | [ ]*\b[0-9a-f]{12,16}\b
    | https://127.0.0.1:\d+ (?:,\s\d+$)?  # with the hash that follows
    | ETCD_INITIAL_CLUSTER=.*  # in the order of the ids
    | \d+(?:\.\d+)?(?:ms|µs|s)\b
    | \d+\s[kM]?B\b""",
    re.VERBOSE | re.MULTILINE,
)
PATIENCE_S = 30


class Etcdctl:
    def __init__(self, node: Node, folder: Path) -> None:
        assert node.tls is not None
        program = debian.program(*debian.ETCDCTL)
        options = [f"--{name}={value}" for name, value in node.tls.settings.items()]
        # The first call waits until our node has started its gRPC process. By default it may take only 5 s.
        options += [f"--{name}-timeout={PATIENCE_S}s" for name in ("dial", "command")]
        self._start = [str(program), f"--endpoints={node.url}", *options]
        self._folder = folder
        self._known: dict[str, str] = {}

    def say(self, line: str) -> str:
        """Run a line of SCRIPT, and return what it prints, except for what varies."""
        line, _, typed = line.partition(" < ")
        line, _, last = line.partition(" until ")
        words = [self._known.get(word, word) for word in shlex.split(line)]
        process = subprocess.Popen(
            [*self._start, *words],
            cwd=self._folder,
            text=True,
            stdin=PIPE,
            stdout=PIPE,
            stderr=subprocess.STDOUT,
        )
        with process:
            watchdog = threading.Timer(PATIENCE_S, process.kill)
            watchdog.start()
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(BrokenPipeError), process.stdin:  # a command that reads nothing may have ended
                process.stdin.write(typed.replace("/", "\n") + "\n")
            printed = []
            for each in process.stdout:
                if not each.startswith('{"level"'):  # its log
                    printed.append(each)
                if last and last in each:
                    process.terminate()
                    process.stdout.read()
            watchdog.cancel()
        said = "".join(printed)
        for name, pattern in (("LEASE", r"lease (\w+) granted"), ("MEMBER", r"Member +(\w+) added")):
            if found := re.search(pattern, said):
                self._known[name] = found[1]
        return VARIES.sub("…", said)


@pytest.fixture(scope="module")
def both() -> Iterator[list[Node]]:
    """One node of ours and one etcd, which speak only TLS and ask clients for a certificate."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="jobguard-test-")))
        tls = Tls.make(folder)
        kinds: dict[Kind, list[str]] = {"jobguard": [], "etcd": ["--unsafe-no-fsync"]}
        yield [
            stack.enter_context(running(kind, folder / kind, 1, extra, tls)).nodes[0]
            for kind, extra in kinds.items()
        ]


def test_etcdctl_cannot_tell_them_apart(both: list[Node], tmp_path_factory: pytest.TempPathFactory) -> None:
    def transcript(node: Node) -> list[str]:
        etcdctl = Etcdctl(node, tmp_path_factory.mktemp("etcdctl"))
        return [f"$ etcdctl {line}\n{etcdctl.say(line)}" for line in SCRIPT.strip().splitlines()]

    with ThreadPoolExecutor(2) as threads:
        ours, theirs = threads.map(transcript, both)
    assert "\n".join(ours) == "\n".join(theirs)
