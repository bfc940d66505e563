"""Guard your own Redis against writes of a holder that has lost its lock.

One server-side script compares the fencing token and runs the commands. Any client with redis-py's `eval`
will do.

    fence(redis, "report:{eu}", lock)                                # before the first read
    guarded(redis, "report:{eu}", lock, ["SET", "total:{eu}", "…"])  # compares the token again, and writes

The guard is a hash at `jobguard:guard:<resource>`. On a Redis Cluster a script may use only keys of one slot.
So give the resource's name the same hash tag as its keys, such as `{eu}`. A Redis that loses acknowledged
writes at a failover may also lose the guard's last token. Where that matters, fence in a database.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from jobguard.errors import Fenced
from jobguard.fencing import Holder, explain_other_cluster, refuse_unguarded

__all__ = ["Redis", "fence", "guarded", "move"]

Word = str | bytes | int | float

PREFIX = "jobguard:guard:"
# The stack of Redis's Lua takes no more words in one command.
_WORDS_MAX = 7997

# Tokens are compared as decimal strings, by length first: Lua's numbers are exact only up to 2^53.
# ARGV: token, cluster, then each command as its length and its words.
_SCRIPT = """
local function less(a, b)
  if #a ~= #b then return #a < #b end
  return a < b
end
local seen = redis.call('HMGET', KEYS[1], 'token', 'cluster')
if seen[1] then
  if seen[2] ~= ARGV[2] then return {0, seen[1], seen[2]} end
  if less(ARGV[1], seen[1]) then return {0, seen[1], seen[2]} end
end
redis.call('HSET', KEYS[1], 'token', ARGV[1], 'cluster', ARGV[2])
local replies = {1}
local at = 3
while at <= #ARGV do
  local count = tonumber(ARGV[at])
  replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + count))
  at = at + count + 1
end
return replies
"""


class Redis(Protocol):
    """Any Redis client with redis-py's `eval` method."""

    def eval(self, script: str, numkeys: int, *keys_and_args: Any) -> Any:
        """Run a Lua script on the server."""


def fence(redis: Redis, resource: str, holder: Holder) -> None:
    """Lock out all earlier holders of the resource. Raises Fenced if there has been a later holder."""
    guarded(redis, resource, holder)


def guarded(redis: Redis, resource: str, holder: Holder, *commands: Sequence[Word]) -> list[Any]:
    """Run commands and return their raw replies. Raises Fenced if there has been a later holder.

    If a command fails, those before it stay done and those after it are not run, as in any Redis script.
    """
    refuse_unguarded(resource, holder.fencing_token)
    for command in commands:
        if not 0 < len(command) <= _WORDS_MAX:
            raise ValueError(
                f"a guarded command can have 1 to {_WORDS_MAX} words, not {len(command)}, so none was run: "
                "split a long one into several commands of the same call"
            )
    words = [word for command in commands for word in (len(command), *command)]
    # Name all keys that the script uses, because a Redis Cluster finds the right server by them.
    keys = [PREFIX + resource, *(command[1] for command in commands if len(command) > 1)]
    answer = redis.eval(_SCRIPT, len(keys), *keys, str(holder.fencing_token), str(holder.cluster_id), *words)
    # A pipeline returns itself, and unpacking it would queue commands forever.
    if not isinstance(answer, Sequence):
        raise TypeError(
            f"{resource!r} is not fenced, because `eval` returned a {type(answer).__name__} instead of the "
            "reply: pass a synchronous Redis client, not a pipeline, and give all commands to `guarded`"
        )
    passed, *replies = answer
    if not passed:
        token, cluster = (_text(reply) for reply in replies)
        raise Fenced(_reason(resource, holder, token, cluster))
    return replies


def move(redis: Redis, resource: str, holder: Holder) -> None:
    """Make the guard of one resource accept tokens of the holder's cluster.

    Call it after a change of the cluster, once no holder of the old one can run any more.
    """
    redis.eval(
        "redis.call('HSET', KEYS[1], 'token', ARGV[1], 'cluster', ARGV[2])",
        *(1, PREFIX + resource, str(holder.fencing_token), str(holder.cluster_id)),
    )


def _reason(resource: str, holder: Holder, token: str, cluster: str) -> str:
    if cluster != str(holder.cluster_id):
        call = f"jobguard.fencing.redis.move(redis, {resource!r}, holder)"
        return explain_other_cluster(resource, int(cluster), holder.cluster_id, call)
    return f"{resource!r} has seen token {token}; {holder.fencing_token} came too late"


def _text(reply: str | bytes) -> str:
    return reply.decode() if isinstance(reply, bytes) else reply
