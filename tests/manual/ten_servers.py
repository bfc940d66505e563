"""The programs for ten servers in docs/locks.md."""

import re

from tests.harness.source_tree import ROOT

PAGE = (ROOT / "docs" / "locks.md").read_text().partition("\n## Quick start\n")[2].partition("\n## ")[0]
PROGRAMS = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
