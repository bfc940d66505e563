"""Find the statuses in what a node has answered."""

import re

STATUS = re.compile(rb"HTTP/1\.1 (\d{3}) ")


def statuses(said: bytes) -> list[int]:
    return [int(each) for each in STATUS.findall(said)]
