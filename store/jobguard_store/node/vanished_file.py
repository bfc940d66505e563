"""Notice that this node's file was deleted, moved or replaced while the node runs.

The node keeps writing to the file that it has open, so no request fails. But the next start would not find
these writes. If it finds no file at all, it begins an empty store.
"""

import asyncio
import logging

from jobguard_store.storage.database import Database

log = logging.getLogger("jobguard_store.writer")


class FileWatch:
    def __init__(self, database: Database) -> None:
        self.is_gone = False
        self._database = database

    async def look(self) -> None:
        is_gone = await asyncio.to_thread(self._database.is_gone)
        if is_gone and not self.is_gone:
            log.error(
                "this node's data file is gone: do not restart the node, and save its memory with "
                "`jobguard store backup rescued.jobguard --from-memory`"
            )
        if self.is_gone and not is_gone:
            log.warning("this node's data file is back")
        self.is_gone = is_gone
