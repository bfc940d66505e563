"""A member as clients see it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """An entry of the member list. A member that never started has no name and no client URLs."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]
    is_learner: bool = False
