"""The package's description and links for PyPI, where the relative links of the README would lead nowhere.

Hatchling runs this hook in every build. OUTBOX_REPOSITORY_URL is the project's address on GitHub, which the
release workflow sets. Without it, the description keeps only the text of such links.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_RELATIVE = r"(?![a-z]+:|#)"
_CODE_BLOCK = re.compile(r"(^```.*?^```$)", re.M | re.S)
_IMAGE = re.compile(rf"!\[([^\]]*)\]\({_RELATIVE}([^)\s]+)\)")
_HTML_IMAGE = re.compile(rf'<img([^>]*) src="{_RELATIVE}([^"]+)"([^>]*)>')
_LINK = re.compile(rf"\[([^\]]*)\]\({_RELATIVE}([^)\s]+)\)")


def description(readme: str, repository: str | None, tag: str) -> str:
    """Return the README with links to the files of a tag, or with no links to files.

    It installs the package by its name instead of from a clone. Code blocks stay as they are.
    """
    readme = readme.replace("**Install** it from a clone", "**Install** it")
    readme = readme.replace('pip install ".[', 'pip install "outbox-pipeline[')

    parts = _CODE_BLOCK.split(readme)
    for index in range(0, len(parts), 2):
        text = parts[index]
        if repository is None:
            text = _IMAGE.sub("", text)
            text = _HTML_IMAGE.sub("", text)
            text = _LINK.sub(r"\1", text)
        else:
            text = _IMAGE.sub(rf"![\1]({repository}/raw/{tag}/\2)", text)
            text = _HTML_IMAGE.sub(rf'<img\1 src="{repository}/raw/{tag}/\2"\3>', text)
            text = _LINK.sub(rf"[\1]({repository}/blob/{tag}/\2)", text)
        parts[index] = text
    return "".join(parts)


class PackageLinks(MetadataHookInterface):
    """Fills in the dynamic fields `readme` and `urls` of pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        repository = os.environ.get("OUTBOX_REPOSITORY_URL", "").rstrip("/") or None
        tag = f"v{metadata['version']}"
        readme = Path(self.root, "README.md").read_text("utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": description(readme, repository, tag)}
        metadata["urls"] = {}
        if repository is not None:
            metadata["urls"] = {
                "Documentation": f"{repository}/blob/{tag}/docs/index.md",
                "Changelog": f"{repository}/blob/{tag}/CHANGELOG.md",
                "Issues": f"{repository}/issues",
                "Source": repository,
            }
