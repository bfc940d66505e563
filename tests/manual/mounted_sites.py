"""The sites of docs/web-ui.md that mount the web UI."""

from pathlib import Path

from tests.harness.pages import blocks

PAGE = (Path(__file__).parents[2] / "docs" / "web-ui.md").read_text()
FASTAPI, FLASK = (each for each in blocks(PAGE, "python") if "create_app" in each)
