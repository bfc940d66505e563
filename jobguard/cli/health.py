"""`jobguard health`: check this host's beat for a liveness probe, even if the store does not answer."""

import sys
from typing import Literal, get_args

import msgspec

from jobguard.cli.command import Invocation, command
from jobguard.client import Client
from jobguard.errors import JobguardError
from jobguard.etcd.probe import probe_store
from jobguard.system import beat_pulse
from jobguard.system.beat_pulse import BeatState
from jobguard.system.clock import boottime

STORE_TIMEOUT_S = 2.0

# A beat ticks every second or two, unless it waits for the store.
_FRESH_S = 5.0

_HEALTHY = ("leader", "follower")
_NEED_A_RESTART = ("stalled", "scheduler hangs", "two stores")


class BeatHealth(msgspec.Struct, frozen=True, kw_only=True):
    pid: int
    state: BeatState
    last_tick_seconds: float
    trouble: str = ""


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The health of all beats on this host. `state` is that of the worst beat."""

    state: BeatState | Literal["no beat"]
    summary: str
    beats: list[BeatHealth]

    @property
    def exit_code(self) -> int:
        if self.state in _HEALTHY:
            return 0
        return 1 if self.state in (*_NEED_A_RESTART, "stands back", "no beat") else 6


@command(reads=False, epilog="Example, as a liveness probe: jobguard health || [ $? = 6 ]")
def health(call: Invocation) -> None:
    """Show whether this host's beat is the leader or a standby, and how long ago its last tick was.

    The exit code is 0 if the beat is healthy. It is 6 if the beat cannot work for a reason that a restart
    does not fix: the store, the broker, its scheduler's database or this host's clock. It is 1 if the beat or
    its scheduler hangs, if it does not run, or if another project has its namespace.
    """
    local_health = _health_of_local_beats(call.client)
    call.answer(local_health, local_health.summary)
    sys.exit(local_health.exit_code)


def _health_of_local_beats(client: Client) -> Health:
    pulses = beat_pulse.beats(client.namespace)
    store_error = ""
    if not (pulses and all(_vouches_for_store(pulse, client) for pulse in pulses)):
        store_error = _why_no_store(client)
        pulses = beat_pulse.beats(client.namespace)
    outage: BeatState = "no quorum" if client.endpoints.kind.has_nodes else "no store"
    beats = [
        _beat_health(pulse, outage if store_error else None)
        for pulse in pulses
        if not pulse.has_other_store(client.known_cluster_id, client.urls)
    ]
    if not beats:
        summary = f"no jobguard beat of namespace {client.namespace!r} runs on this host with this store"
        return Health(state="no beat", summary=summary, beats=[])
    worst = min(beats, key=lambda beat: get_args(BeatState).index(beat.state))
    trouble = f": {store_error or worst.trouble}" if store_error or worst.trouble else ""
    return Health(
        state=worst.state,
        summary=f"{worst.state}, last tick {worst.last_tick_seconds:.1f} s ago (pid {worst.pid}){trouble}",
        beats=beats,
    )


def _vouches_for_store(beat: beat_pulse.Beat, client: Client) -> bool:
    """Return whether the beat has just found this store in order, so that no request is needed."""
    is_fresh = 0 <= boottime() - beat.at < _FRESH_S
    return is_fresh and beat.state in _HEALTHY and beat.has_urls(client.urls)


def _beat_health(beat: beat_pulse.Beat, outage: BeatState | None) -> BeatHealth:
    age = max(boottime() - beat.at, 0.0)
    state = beat.state
    if outage and state not in _NEED_A_RESTART:
        state = outage
    if age > beat_pulse.STALLED_S:
        state = "stalled"
    return BeatHealth(pid=beat.pid, state=state, last_tick_seconds=round(age, 3), trouble=beat.trouble)


def _why_no_store(client: Client) -> str:
    try:
        probe_store(client, STORE_TIMEOUT_S)
    except JobguardError as error:
        return str(error)
    return ""
